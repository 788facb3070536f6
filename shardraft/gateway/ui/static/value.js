// The dialog that follows the value of one key. The key is in the URL, so that Back and bookmarks work.

import { Poller, getBlob } from "./api.js";
import { keyItem, percentEncode, queryParameter } from "./bytes.js";
import { byId, empty, html, notice, onActivate, render } from "./dom.js";
import { byteLength, bytesAsText, capitalize, duration, indentedJson, size } from "./format.js";
import { getKeys, loadCurrentOrStale, staleNotice } from "./reads.js";

const VALUE_LENGTH_MAX = 65536;
// The dialog polls, because the watch of the live list may be paused, or cover another prefix.
const POLL_SECONDS = 2;
const STALE_SECONDS = 12;
// The error of a download stays long enough to be read, and then until the value can be read again.
const DOWNLOAD_ERROR_SECONDS_MIN = 8;
const dialog = byId("value-dialog");
let key, poller, timer;
/** The download that is running or has failed, or null. */
let download = null;

export const hashWithoutKey = () => location.hash.replace(/([?&])key=[^&]*(&?)/g, (_, before, after) => after && before);

export function openValue(encodedKey) {
  const hash = hashWithoutKey();
  const url = `${hash}${hash.includes("?") ? "&" : "?"}key=${encodedKey}`;
  history.pushState({ ...history.state, isAfterList: true }, "", url);
  showValueOfUrl();
}

/** Opens the dialog for the key in the URL, or closes it if there is none. */
export function showValueOfUrl() {
  poller?.stop();
  clearInterval(timer);
  key = queryParameter(location.hash, "key");
  if (download?.key !== key) download = null;
  if (!key) return dialog.close();
  if (document.hidden) return;
  const encoded = percentEncode(key);
  poller = new Poller({
    load: () => loadCurrentOrStale((policy) => getKeys(`../v1/kv?prefix=${encoded}&end=${encoded}%00&${policy}`)),
    pauseSeconds: () => POLL_SECONDS,
    staleSeconds: () => STALE_SECONDS,
    onUpdate: renderValue,
  });
  timer = setInterval(renderValue, 1000);
  render("value-title", bytesAsText(keyItem(key), "key"));
  renderValue();
  if (!dialog.open) dialog.showModal();
}

function renderValue() {
  const { data, error, warning } = poller;
  const isCurrent = data && !warning && !data.staleReason;
  if (isCurrent && download?.error && secondsSince(download.failedAt) >= DOWNLOAD_ERROR_SECONDS_MIN) download = null;
  render("value-notice", warning, staleNotice(data, "This value is of unknown age."), download && downloadNotice());
  if (!data) return render("value", !error && empty("Loading…"));
  const [item] = data.items;
  if (!item) return render("value", empty("This key does not exist. It may have been deleted, or have expired."));
  const indented = item.value?.length <= VALUE_LENGTH_MAX && indentedJson(item.value);
  const start = startOfValue(item);
  const [shownBytes, totalBytes] = [byteLength(start, "value"), byteLength(item, "value")];
  const text = bytesAsText(indented ? { value: indented } : start, "value", Infinity, { multiline: true });
  render("value",
    shownBytes < totalBytes &&
      notice(html("strong", {}, "This value is cut. "), `Only its first ${size(shownBytes)} are shown; a download has all of it.`),
    html("p", { class: "note padded" }, `Revision ${item.revision} · ${size(totalBytes)} · `,
      indented && "JSON, indented for reading · ",
      html("button", { class: "link", "data-item": "download" }, "Download the current value")),
    html("pre", { class: "data padded" }, text));
}

/** An item with the first `VALUE_LENGTH_MAX` characters of a text, or that many bytes of any other value. */
const startOfValue = (item) => ("value" in item
  ? { value: item.value.slice(0, VALUE_LENGTH_MAX).replace(/[\ud800-\udbff]$/, "") } // Half of a surrogate pair.
  : { value_base64: btoa(atob(item.value_base64).slice(0, VALUE_LENGTH_MAX)) });

const secondsSince = (time) => (Date.now() - time) / 1000;

function downloadNotice() {
  const { error, startedAt } = download;
  if (error) return notice(html("strong", { role: "alert" }, "The download failed. "), `${capitalize(error.message)}.`);
  const seconds = Math.floor(secondsSince(startedAt));
  return notice(html("strong", { role: "status" }, "Downloading… "), seconds > 0 && `Waiting for ${duration(seconds)}.`);
}

/** The page fetches the value itself, because it would not learn that the download of a link has failed. */
async function startDownload() {
  if (download && !download.error) return;
  const started = (download = { key, startedAt: Date.now() });
  const name = bytesAsText(keyItem(key.split("/").findLast(Boolean) ?? "value"), "key");
  renderValue();
  try {
    const href = URL.createObjectURL(await getBlob(`../v1/kv/?key=${percentEncode(key)}`));
    html("a", { href, download: name }).click();
    URL.revokeObjectURL(href);
    if (download === started) download = null;
  } catch (error) {
    Object.assign(started, { error, failedAt: Date.now() });
  }
  renderValue();
}

onActivate("value", startDownload);
dialog.addEventListener("close", () => {
  if (dialog.open || !key) return;
  // Closing must not leave an entry in the history, or Back would open the dialog again.
  if (history.state?.isAfterList) return history.back();
  history.replaceState(history.state, "", hashWithoutKey());
  showValueOfUrl();
});
