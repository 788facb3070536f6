// Folders of keys. A folder is a prefix that ends in "/". All keys and prefixes here are byte strings.

import { bytesOf, keyItem, percentEncode } from "./bytes.js";
import { html } from "./dom.js";
import { byteLength, bytesAsText } from "./format.js";
import { getKeys } from "./reads.js";

// A page is reloaded every few seconds, so it requests no further values once it has this many bytes.
const PAGE_VALUE_BYTES_MAX = 4 << 20;

const asText = (bytes) => bytesAsText(keyItem(bytes), "key");

/** The name of a key or subfolder within `folder`. A key that equals the folder keeps its whole name. */
export const nameInFolder = (key, folder) => asText(key.slice(folder.lastIndexOf("/") + 1) || key);

export const folderLink = (folder, text) =>
  html("a", { href: `#/keys?folder=${percentEncode(folder)}`, "data-item": `folder ${percentEncode(folder)}` }, text);

/** A link to each of the `readable` prefixes in `view`. A viewer who may read all keys needs none. */
export function prefixLinks(view, readable, current) {
  const link = (prefix) => html("a",
    { href: `#/${view}?folder=${percentEncode(prefix)}`, "aria-current": current.startsWith(prefix) && "true" },
    html("bdi", { class: "data" }, asText(prefix)));
  return readable.some(Boolean) && [html("span", { class: "note" }, "Your prefixes"), readable.map(link)];
}

/** The folders that lead to `prefix`. Only those within the `readable` prefixes are links. */
export function breadcrumbs(prefix, readable, isSearch) {
  let path = "";
  const crumbs = ["", ...prefix.match(isSearch ? /[^/]*\//g : /[^/]*\/|[^/]+/g) ?? []].map((name) => {
    path += name;
    const text = name ? html("bdi", { class: "data" }, asText(name)) : "All folders";
    if (path === prefix && !isSearch) return html("strong", { "aria-current": "location" }, text);
    return readable.some((each) => path.startsWith(each)) ? folderLink(path, text) : text;
  });
  if (isSearch) crumbs.push(html("strong", { "aria-current": "location" }, "Search results"));
  return html("ol", {}, crumbs.map((crumb) => html("li", {}, crumb)));
}

/**
 * Loads a page of a folder, in the format of /v1/kv. `options` are further parameters for each request.
 * The item of a subfolder has `isFolder`. The item of a key whose value was not loaded has no revision.
 * `listSeconds` is the time that listing the names took.
 */
export async function loadFolder(folder, limit, cursor, options) {
  const query = `prefix=${percentEncode(folder)}&${options}`;
  const startedAt = Date.now();
  const page = await getKeys(`../v1/children?${query}&limit=${limit}${cursor ? `&cursor=${cursor}` : ""}`);
  const listSeconds = (Date.now() - startedAt) / 1000;
  const children = page.items.map((item) => bytesOf(item, "key"));
  // A key may equal its folder, but /v1/children never lists that key.
  if (!cursor && folder.endsWith("/")) children.unshift(folder);
  const isFolder = (child) => child !== folder && child.endsWith("/");
  const items = new Map(children.map((child) => [child, { ...keyItem(child), isFolder: isFolder(child) }]));
  let valueBytes = 0;
  for (const keys of adjacentKeys(children, isFolder)) {
    if (valueBytes >= PAGE_VALUE_BYTES_MAX) break;
    const range = `start=${percentEncode(keys[0])}&end=${percentEncode(keys.at(-1))}%00`;
    const values = await getKeys(`../v1/kv?${query}&${range}&limit=${keys.length + 1}`);
    const found = new Map(values.items.map((item) => [bytesOf(item, "key"), item]));
    const lastRead = values.cursor ? [...found.keys()].at(-1) : keys.at(-1);
    for (const key of keys) {
      if (found.has(key)) items.set(key, found.get(key));
      else if (key <= lastRead) items.delete(key);
    }
    for (const item of values.items) valueBytes += byteLength(item, "value");
  }
  return { items: [...items.values()], cursor: page.cursor, listSeconds };
}

/** Groups the keys between subfolders, so that one scan per group reads their values and enters no subfolder. */
function adjacentKeys(children, isFolder) {
  const groups = [[]];
  for (const child of children) {
    if (isFolder(child)) groups.push([]);
    else groups.at(-1).push(child);
  }
  return groups.filter((keys) => keys.length);
}
