// Numbers and bytes as text. A missing number is always "unknown", never zero.

import { html } from "./dom.js";

const exact = new Intl.NumberFormat("en");
const short = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const orUnknown = (format) => (value) => (value == null ? "unknown" : format(value));

export const count = orUnknown(exact.format);
export const compact = orUnknown((value) => (value < 10000 ? exact : short).format(value.toFixed(value < 10 ? 1 : 0)));
export const plural = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;
export const capitalize = (text) => text.charAt(0).toUpperCase() + text.slice(1);

export const percent = orUnknown((value) => `${compact(value)} %`);

/** Binary units with one decimal, as in the commands and in the planner's reasons. */
export const size = orUnknown((bytes) => {
  const power = [1, 2, 3, 4].findLast((each) => bytes >= 1024 ** each) ?? 0;
  return `${count((bytes / 1024 ** power).toFixed(1))} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
});

/** Rounds up, because ages are upper bounds. */
export const duration = orUnknown((seconds) => {
  if (seconds < 1) return `${Math.ceil(seconds * 1000)} ms`;
  if (seconds < 120) return `${Math.ceil(seconds)} s`;
  if (seconds < 7200) return `${Math.ceil(seconds / 60)} min`;
  if (seconds < 172800) return inTwoUnits(Math.ceil(seconds / 60), "min", 60, "h");
  return inTwoUnits(Math.ceil(seconds / 3600), "h", 24, "days");
});

const inTwoUnits = (number, unit, factor, largerUnit) =>
  `${Math.floor(number / factor)} ${largerUnit}${number % factor ? ` ${number % factor} ${unit}` : ""}`;

export const sum = (values) => (values.some((value) => value == null) ? null : values.reduce((a, b) => a + b, 0));
export const worst = (values) => (values.some((value) => value == null) ? null : Math.max(...values));

/** A message from the gateway, with its `commands` set as code. */
export const sentence = (text) =>
  capitalize(text).split("`").map((part, index) => (index % 2 ? html("code", {}, part) : part));

const WHITESPACE = { "\n": "\\n", "\r": "\\r", "\t": "\\t" };
const hex = (character) => character.codePointAt(0).toString(16).padStart(2, "0");

/** Whether the character at `at` is a joiner inside a word, as in Persian, or inside an emoji. */
function isOrdinaryJoiner(text, at) {
  if (!"\u200c\u200d".includes(text[at]) || at === 0 || at === text.length - 1) return false;
  const neighbors = `${text[at - 1]} ${text[at + 1]}`;
  return /[^ -~]/.test(neighbors) && !/[\p{Cc}\p{Cf}]/u.test(neighbors);
}

/** The bytes that the API sends as `name` or `name_base64`. Invisible and direction-changing characters are escaped. */
export function bytesAsText(item, name, lengthMax = Infinity, { multiline = false } = {}) {
  const text = item[name] ?? atob(item[`${name}_base64`]);
  const start = text.slice(0, lengthMax);
  const escape = (each) => (multiline && each in WHITESPACE ? each : WHITESPACE[each] ?? `\\u{${hex(each)}}`);
  const shown = name in item
    ? start.replace(/[\p{Cc}\p{Cf}]/gu, (each, at) => (isOrdinaryJoiner(start, at) ? each : escape(each)))
    : start.replace(/[^ -~]/g, (byte) => `\\x${hex(byte)}`);
  return text.length > lengthMax ? `${shown}…` : shown;
}

export const byteLength = (item, name) =>
  name in item ? new TextEncoder().encode(item[name]).length : atob(item[`${name}_base64`]).length;

const JSON_TOKEN = /"(?:[^"\\]|\\.)*"|[[{]\s*[\]}]|[^\s"]/g;
const JSON_DEPTH_MAX = 16;

/** Indents a JSON object or array, and returns null for other text. Parsing would round numbers and reorder keys. */
export function indentedJson(text) {
  try {
    if (!(JSON.parse(text) instanceof Object)) return null;
  } catch {
    return null;
  }
  let depth = 0;
  const newLine = (change) => `\n${"  ".repeat(Math.min(JSON_DEPTH_MAX, (depth += change)))}`;
  return text.match(JSON_TOKEN).map((token) => {
    if (token === "{" || token === "[") return token + newLine(1);
    if (token === "}" || token === "]") return newLine(-1) + token;
    if (token === ",") return token + newLine(0);
    return token === ":" ? ": " : token;
  }).join("");
}
