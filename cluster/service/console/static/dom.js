// Elements and words. Data reach the page as text nodes and attributes only, never as HTML.

const SVG = "http://www.w3.org/2000/svg";

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes ?? {})) {
    if (value === undefined || value === null || value === false) continue;
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...children.flat().filter((child) => child !== null && child !== undefined && child !== false));
  return element;
}

/** h("p", {class: "note", onclick: f}, "text", element …) */
export const h = (name, attributes, ...children) => fill(document.createElement(name), attributes, children);
export const svg = (name, attributes, ...children) => fill(document.createElementNS(SVG, name), attributes, children);
export const byId = (id) => document.getElementById(id);

/** Touches the page only if there is something new. */
export function say(element, text) {
  const wanted = String(text);
  if (element.textContent !== wanted) element.textContent = wanted;
}

export function mark(element, name, value) {
  if (value === null || value === undefined || value === false) {
    if (element.hasAttribute(name)) element.removeAttribute(name);
  } else if (element.getAttribute(name) !== String(value)) element.setAttribute(name, value);
}

const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const few = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });
export const count = (value) => (value === null || value === undefined ? "–" : whole.format(value));
export const short = (value) => {
  if (value === null || value === undefined) return "–";
  if (value < 1e4) return value < 10 && value % 1 ? value.toFixed(1) : whole.format(value);
  return value < 1e6 ? `${few.format(value / 1e3)}k` : `${few.format(value / 1e6)}M`;
};
export function bytes(value) {
  if (value === null || value === undefined) return "–";
  const units = ["B", "kB", "MB", "GB", "TB"];
  let unit = 0;
  while (value >= 1000 && unit < units.length - 1) { value /= 1000; unit += 1; }
  return `${unit && value < 10 ? value.toFixed(1) : whole.format(value)} ${units[unit]}`;
}
export function duration(ms) {
  if (ms === null || ms === undefined) return "–";
  if (ms < 1) return `${ms.toFixed(2)} ms`;
  if (ms < 1000) return `${ms < 10 ? ms.toFixed(1) : whole.format(ms)} ms`;
  if (ms < 60_000) return `${(ms / 1000).toFixed(ms < 10_000 ? 1 : 0)} s`;
  const minutes = Math.floor(ms / 60_000);
  return minutes < 60 ? `${minutes} min ${Math.floor((ms % 60_000) / 1000)} s` : `${Math.floor(minutes / 60)} h ${minutes % 60} min`;
}
// Without Intl, which is slow to start: a page has a thousand times to write.
export const clock = (at) => new Date(at).toTimeString().slice(0, 8);
export const day = (at) => new Date(at).toDateString().replace(/\w+ (\w+) 0?(\d+)/, "$2 $1");
export const plural = (number, thing) => `${count(number)} ${thing}${number === 1 ? "" : "s"}`;

/** A drawing from one path in a box of 16 by 16; it says nothing to a screen reader, for words stand beside it. */
const PATHS = {
  primary: "M8 1.500l6.500 6.500L8 14.500 1.500 8z",
  replica: "M8 2.500L13.500 8 8 13.500 2.500 8z",
  journal: "M3 3.500h10M3 8h10M3 12.500h6",
  up: "M3 8.500l3.500 3.500L13 4.500",
  down: "M3.500 3.500l9 9M12.500 3.500l-9 9",
  paused: "M5.500 3v10M10.500 3v10",
  isolated: "M2 8h4M10 8h4M7 3v10M9 3v10",
  partly: "M8 2.500L14 13H2zM8 6.500v3M8 11v.5",
  "catching-up": "M13 8a5 5 0 1 1-1.500-3.500M13 2v3h-3",
  more: "M3.500 8h.01M8 8h.01M12.500 8h.01",
};
export function glyph(name) {
  const solid = name === "primary";
  return svg("svg", { viewBox: "0 0 16 16", class: `glyph ${name}`, "aria-hidden": "true" },
    svg("path", { d: PATHS[name] ?? PATHS.partly, ...(solid ? { fill: "currentColor" } : {}) }));
}
export function swap(holder, name) {
  if (holder.dataset.glyph === name) return;
  holder.dataset.glyph = name;
  holder.replaceChildren(glyph(name));
}
