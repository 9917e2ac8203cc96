// What pages are made of: elements, tables, graphs. Everything that comes from the broker becomes text here, never HTML.

/** An element. Attributes that are `null`, `undefined` or `false` are left out, and so are such children. */
export function h(tag, attributes = {}, ...children) {
  const element = SVG.has(tag) ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (value !== null && value !== undefined && value !== false) element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...children.flat(Infinity).filter((child) => child !== null && child !== undefined && child !== false));
  return element;
}
const SVG = new Set(["svg", "path", "line"]);

/** Makes `old` like `wanted` and leaves what is the same alone: focus, selection, and what somebody is typing. */
export function morph(old, wanted) {
  if (old.nodeType !== wanted.nodeType || old.nodeName !== wanted.nodeName) {
    old.replaceWith(wanted);
    return;
  }
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== wanted.data) old.data = wanted.data;
    return;
  }
  if (old.hasAttribute("checked") !== wanted.hasAttribute("checked")) old.checked = wanted.hasAttribute("checked");
  for (const { name } of [...old.attributes]) if (!wanted.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of wanted.attributes) {
    if (old.getAttribute(name) === value) continue;
    old.setAttribute(name, value);
    if (name === "value" && old !== document.activeElement) old.value = value;
    if (name === "selected") old.selected = true;
  }
  const [has, wants] = [[...old.childNodes], [...wanted.childNodes]];
  has.slice(wants.length).forEach((child) => child.remove());
  wants.forEach((child, at) => (at < has.length ? morph(has[at], child) : old.append(child)));
}

/** The address of a part of this page. */
export function to(path, question = {}) {
  const said = Object.entries(question).filter(([, value]) => value !== undefined && value !== null && value !== "");
  const path_ = path.map(encodeURIComponent).join("/");
  return `#/${path_}${said.length ? `?${new URLSearchParams(said)}` : ""}`;
}

/**
 * A table. A column has a `head`, a function `cell` from a row to what stands there, and perhaps: `is` ("number", "name",
 * "minor" for what a phone leaves out), and `sort`, the address that puts the rows in its order, or `true` if they are.
 */
export function table(caption, columns, rows, empty) {
  if (!rows.length) return h("p", { class: "empty" }, empty);
  const head = ({ head, is, sort }) =>
    h("th", { scope: "col", class: is, "aria-sort": sort === true ? (is?.includes("name") ? "ascending" : "descending") : null },
      typeof sort === "string" ? h("a", { href: sort }, head) : head);
  const cell = (row) => ({ cell, head, is }, at) => h(at ? "td" : "th", { class: is, "data-head": head, scope: at ? null : "row" }, cell(row));
  return h("div", { class: "scroll", tabindex: "0", role: "region", "aria-label": caption },
    h("table", {},
      h("caption", { class: "unseen" }, caption),
      h("thead", {}, h("tr", {}, columns.map(head))),
      h("tbody", {}, rows.map((row) => h("tr", {}, columns.map(cell(row)))))));
}

/** Figures with their names. */
export const figures = (...pairs) =>
  h("dl", { class: "figures" }, pairs.filter(Boolean).map(([name, value, note]) =>
    h("div", {}, h("dt", {}, name), h("dd", {}, value, note && h("small", {}, note)))));

/** A section with its heading. */
export const section = (title, ...children) => h("section", {}, h("h2", {}, title), children);

/** Rates over the last minutes, with what they are now; `looks` is how many there could be. */
export function graph(title, values, looks, now, show) {
  const most = Math.max(...values, 0);
  const said = `${title}: ${now} now, peak ${show(most)} in the last 3 minutes`;
  return h("figure", { class: "graph" },
    h("figcaption", {}, title, h("strong", {}, now)),
    line(values, looks, said, 300, 56),
    h("small", {}, most > 0 ? `peak ${show(most)} in the last 3 minutes` : "no traffic in the last 3 minutes"));
}

/** A small graph for a table. */
export const spark = (values, looks, said) => line(values, looks, said, 90, 20);

const LOOKS = 90;

function line(values, looks, said, width, height) {
  const known = [...new Array(Math.max(0, looks - values.length)).fill(0), ...values];
  const most = Math.max(...known, 0) || 1;
  const x = (at) => (((LOOKS - known.length + at) / (LOOKS - 1)) * width).toFixed(1);
  const y = (value) => (height - 1.5 - (value / most) * (height - 3)).toFixed(1);
  const points = known.map((value, at) => `${x(at)} ${y(value)}`).join("L");
  return h("svg", { viewBox: `0 0 ${width} ${height}`, preserveAspectRatio: "none", role: "img", "aria-label": said },
    known.length > 1 && h("path", { class: "area", d: `M${x(0)} ${height}L${points}L${width} ${height}Z` }),
    known.length > 1 && h("path", { class: "line", d: `M${points}` }));
}

/** Links to the rows before and behind, where there are more than fit. */
export function pager(path, question, total, shown, limit = 50) {
  const skip = Number(question.skip ?? 0);
  if (total <= limit && skip === 0) return null;
  const link = (words, skip, is) =>
    is ? h("a", { class: "button", href: to(path, { ...question, skip: skip || undefined }) }, words) : h("span", { class: "button", "aria-disabled": "true" }, words);
  return h("nav", { class: "pager", "aria-label": "Pagination" },
    link("Previous", Math.max(0, skip - limit), skip > 0),
    h("span", {}, shown ? `${skip + 1} to ${skip + shown} of ${total.toLocaleString("en")}` : `none of ${total.toLocaleString("en")}`),
    link("Next", skip + limit, skip + shown < total));
}

/** A field in which to write a part of a name. */
export const filter = (label, question) =>
  h("form", { class: "controls", role: "search", "data-live": true },
    h("label", {}, label, h("input", { type: "search", name: "filter", value: question.filter ?? "", autocomplete: "off", spellcheck: "false" })));
