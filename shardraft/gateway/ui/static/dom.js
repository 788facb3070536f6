// Builds and updates elements. Strings only ever become text nodes or attribute values, never markup.

export const byId = (id) => document.getElementById(id);

const present = (children) => children.flat(Infinity).filter((child) => child || child === 0);

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value != null && value !== false) element.setAttribute(name, value);
  }
  element.append(...present(children));
  return element;
}

export const html = (tag, attributes = {}, ...children) => fill(document.createElement(tag), attributes, children);

export const svg = (tag, attributes = {}, ...children) =>
  fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

/** Replaces the content of an element in place, so that focus, selection and scroll position survive a refresh. */
export function render(id, ...children) {
  const focused = document.activeElement?.dataset.item;
  const hadFocus = byId(id).contains(document.activeElement);
  patchChildren(byId(id), html("div", {}, children));
  if (hadFocus && focused) {
    // The focused item may have moved to another row.
    (byId(id).querySelector(`[data-item="${CSS.escape(focused)}"]`) ?? byId(id)).focus({ preventScroll: true });
  }
}

function patchChildren(target, source) {
  const existing = [...target.childNodes];
  const wanted = [...source.childNodes];
  wanted.forEach((node, index) => (existing[index] ? patch(existing[index], node) : target.append(node)));
  existing.slice(wanted.length).forEach((node) => node.remove());
}

function patch(target, source) {
  if (target.isEqualNode(source)) return;
  if (target.nodeName !== source.nodeName || target.nodeType === Node.TEXT_NODE) return target.replaceWith(source);
  for (const name of target.getAttributeNames()) {
    if (!source.hasAttribute(name)) target.removeAttribute(name);
  }
  for (const { name, value } of source.attributes) target.setAttribute(name, value);
  patchChildren(target, source);
}

/** Calls `handle` with the data-item attribute of the descendant that was clicked, or activated by keyboard. */
export function onActivate(id, handle) {
  const activate = (event) => {
    const item = event.target.closest("[data-item]");
    if (!item || item.matches("a[href]")) return; // The browser follows a link, possibly in a new tab.
    event.preventDefault();
    handle(item.dataset.item);
  };
  byId(id).addEventListener("click", activate);
  byId(id).addEventListener("keydown", (event) => ["Enter", " "].includes(event.key) && activate(event));
}

export const badge = (tone, text) => html("span", { class: `badge ${tone}` }, text);
export const empty = (...text) => html("p", { class: "empty" }, text);
export const notice = (...text) => html("p", { class: "notice" }, text);

/** `columns` maps each heading to the class of its cells. */
export function table(columns, rows) {
  const names = Object.keys(columns);
  const headings = names.map((name) => html("th", { scope: "col", class: columns[name] }, name));
  const cell = (content, index) => html("td", { class: columns[names[index]], "data-label": names[index] }, content);
  return html("table", { class: "stacking" },
    html("thead", {}, html("tr", {}, headings)),
    html("tbody", {}, rows.map((cells) => html("tr", {}, cells.map(cell)))));
}
