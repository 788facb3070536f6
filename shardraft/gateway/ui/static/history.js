// The history of the charts. Each gateway process has only the points that it measured, so the page merges them.

const HISTORY_SECONDS_MAX = 300;
const SAME_POINT_SECONDS = 0.5; // The time of a point varies with the delay of the response that carries it.
const BRIDGED_SECONDS_MAX = 20; // Above the pause of a background tab.
let points = [];

/** Returns `data` with a history that includes the points of earlier responses. */
export function withMergedHistory(data) {
  const now = Date.now() / 1000;
  const surveyedAt = now - data.age_seconds;
  const received = data.history.map((point) => ({ ...point, at: surveyedAt - point.age_seconds }));
  points = points.filter(({ at }) => at <= now && at >= surveyedAt - HISTORY_SECONDS_MAX);
  points.unshift(...received.filter(({ at }) => !points.length || at < points[0].at - SAME_POINT_SECONDS));
  for (const point of received) {
    // A process's first survey has no rates. That is not a gap if another process measured them just before.
    const secondsMin = point.is_baseline ? BRIDGED_SECONDS_MAX : SAME_POINT_SECONDS;
    if (point.at > points.at(-1).at + secondsMin) points.push(point);
  }
  const latest = Math.max(surveyedAt, points.at(-1).at);
  return { ...data, history: points.map((point) => ({ ...point, age_seconds: latest - point.at })) };
}
