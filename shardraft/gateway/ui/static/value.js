// The dialog that follows the value of one key. The key is in the URL, so that Back and bookmarks work.

import { Poller, getBlob } from "./api.js";
import { keyItem, percentEncode, queryParameter } from "./bytes.js";
import { byId, empty, html, notice, onActivate, render } from "./dom.js";
import { byteLength, bytesAsText, capitalize, indentedJson, size } from "./format.js";
import { getKeys, loadCurrentOrStale, staleNotice } from "./reads.js";

const VALUE_LENGTH_MAX = 65536;
// The dialog polls, because the watch of the live list may be paused, or cover another prefix.
const POLL_SECONDS = 2;
const STALE_SECONDS = 12;
const dialog = byId("value-dialog");
let key, poller, timer, downloadError;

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
  downloadError = null;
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
  render("value-notice", warning, staleNotice(data, "This value is of unknown age."), downloadError &&
    notice(html("strong", { role: "alert" }, "The download failed. "), `${capitalize(downloadError.message)}.`));
  if (!data) return render("value", !error && empty("Loading…"));
  const [item] = data.items;
  if (!item) return render("value", empty("This key does not exist. It may have been deleted, or have expired."));
  const indented = item.value?.length <= VALUE_LENGTH_MAX && indentedJson(item.value);
  const shown = indented ? { value: indented } : item;
  const text = bytesAsText(shown, "value", indented ? Infinity : VALUE_LENGTH_MAX, { multiline: true });
  render("value",
    html("p", { class: "note padded" }, `Revision ${item.revision} · ${size(byteLength(item, "value"))} · `,
      indented && "JSON, indented for reading · ",
      html("button", { class: "link", "data-item": "download" }, "Download the current value")),
    html("pre", { class: "data padded" }, text));
}

/** The page fetches the value itself, because it would not learn that the download of a link has failed. */
async function download() {
  const wanted = key;
  const name = bytesAsText(keyItem(key.split("/").findLast(Boolean) ?? "value"), "key");
  downloadError = null;
  try {
    const href = URL.createObjectURL(await getBlob(`../v1/kv/?key=${percentEncode(key)}`));
    html("a", { href, download: name }).click();
    URL.revokeObjectURL(href);
  } catch (error) {
    if (key === wanted) downloadError = error;
  }
  renderValue();
}

onActivate("value", download);
dialog.addEventListener("close", () => {
  if (dialog.open || !key) return;
  // Closing must not leave an entry in the history, or Back would open the dialog again.
  if (history.state?.isAfterList) return history.back();
  history.replaceState(history.state, "", hashWithoutKey());
  showValueOfUrl();
});
