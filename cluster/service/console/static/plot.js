// The last two minutes as charts. uPlot draws them (uplot/); here is what it cannot know: the span, the page's colours,
// and what is pinned to a moment.
import { h, mark, say } from "./dom.js";

export const SPAN_S = 120;
const BREAK_S = 35; // no line leads across a longer silence
const AXIS = 46, TIMES = 24;
/** Whoever points at a moment reads it in every chart. */
let group, uPlot;

/** Before the first chart is shown. If the file gets lost on the way, first.js loads the page again. */
export async function loadPlots() {
  uPlot = (await import("./uplot/uPlot.esm.js").catch(() => new Promise(() => {}))).default;
  group = uPlot.sync("time");
}

// A canvas cannot follow the colour scheme by itself. As colours, not text, variables say what holds now.
for (const name of ["--muted", "--faint", "--good", "--bad", "--az0", "--az1", "--az3"]) {
  CSS.registerProperty({ name, syntax: "<color>", inherits: true, initialValue: "gray" });
}
const ink = (name) => () => getComputedStyle(document.documentElement).getPropertyValue(name);
const repaint = () => group?.plots.forEach((plot) => plot.redraw(false));
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", repaint);
new MutationObserver(repaint).observe(document.documentElement, { attributeFilter: ["data-theme"] });

/** Those of a cluster that is no longer shown. */
export const forgetPlots = () => [...group?.plots ?? []].forEach((plot) => plot.destroy());

const axis = (options) => ({
  stroke: ink("--muted"), font: "11px system-ui, sans-serif", ticks: { show: false }, grid: { stroke: ink("--faint"), width: 1 }, ...options,
});
const times = axis({
  size: TIMES, gap: 8, grid: { show: false },
  splits: (plot) => (plot.width < 420 ? [-120, -60, 0] : [-120, -90, -60, -30, 0]),
  values: (_, splits) => splits.map((at) => (at ? `−${-at} s` : "now")),
});

class TimeChart {
  constructor(label) {
    this.label = label;
    this.holder = h("div", { class: "plot" });
    this.pinned = h("div", { class: "pinned" });
    new ResizeObserver(() => this.plot?.setSize({ width: this.holder.clientWidth, height: this.height })).observe(this.holder);
  }

  /** So that nothing jumps when it is drawn. */
  setHeight(height) {
    this.height = height;
    this.holder.style.height = `${height}px`;
  }

  /** `scale`, `values` and `series` are uPlot's. */
  make(scale, values, series, cursor = {}) {
    this.plot?.destroy();
    this.plot = new uPlot({
      width: this.holder.clientWidth, height: this.height, padding: [8, 16, 0, 0], legend: { show: false },
      cursor: { y: false, drag: { x: false, y: false }, sync: { key: "time", scales: ["x", null] }, ...cursor },
      scales: { x: { time: false, range: [-SPAN_S, 0] }, y: scale },
      axes: [times, axis({ size: AXIS, gap: 6, ...values })],
      series: [{}, ...series],
      hooks: { setLegend: [(plot) => this.read(plot.cursor.idx)] },
    }, [[], ...series.map(() => [])], this.holder);
    const { over } = this.plot;
    for (const [name, value] of Object.entries({ role: "img", "aria-label": this.label, tabindex: 0 })) mark(over, name, value);
    over.addEventListener("keydown", (event) => this.step({ ArrowLeft: -1, ArrowRight: 1 }[event.key]));
    over.addEventListener("blur", () => this.plot.setCursor({ left: -10, top: -10 }, true, true));
    over.append(this.pinned);
  }

  /** By keyboard, a second at a time. */
  step(seconds) {
    if (!seconds) return;
    const { over, cursor } = this.plot, room = over.clientWidth;
    const left = (cursor.left < 0 ? room : cursor.left) + (seconds * room) / SPAN_S;
    this.plot.setCursor({ left: Math.min(room, Math.max(0, left)), top: 0 }, true, true);
  }

  /** Elements that stand at a moment: [{at, top, element}]; `top` in pixels. */
  pin(notes, now) {
    this.pinned.replaceChildren(...notes.map(({ at, top = 0, element }) => {
      element.style.left = `${100 * (1 - (now - at) / SPAN_S)}%`;
      element.style.top = `${top}px`;
      return element;
    }));
  }

  read() { /* what stands at the cursor */ }
}

export class LinePlot extends TimeChart {
  /** `lines`: [{name}]; `format` makes a value readable. With `log`, the bounds of a scale by powers of ten. */
  constructor({ title, lines, format, log = null, least = 10, height = 140 }) {
    super(title);
    Object.assign(this, { format, most: log?.[1] ?? Infinity, rows: [] });
    this.values = lines.map(() => h("output", {}, "–"));
    this.element = h("figure", { class: "chart" },
      h("figcaption", {}, h("strong", {}, title),
        h("span", { class: "legend" }, ...lines.map((line, index) => h("span", { class: `line-${index}` }, h("i"), line.name, " ", this.values[index])))),
      this.holder);
    const looks = [["--az0"], ["--az1", [5, 2]], ["--az3", [2, 2]]];
    const powers = (bounds) => Array.from({ length: Math.round(Math.log10(bounds[1] / bounds[0])) + 1 }, (_, power) => bounds[0] * 10 ** power);
    this.setHeight(height);
    this.lay = () => this.make(
      log ? { distr: 3, range: log } : { range: { min: { hard: 0, soft: 0, mode: 1 }, max: { soft: least, mode: 2, pad: 0.1 } } },
      { values: (_, ticks) => ticks.map((tick) => format(tick, true)), ...(log ? { splits: () => powers(log), filter: (_, ticks) => ticks } : { space: 40 }) },
      lines.map((_, index) => ({ stroke: ink(looks[index][0]), dash: looks[index][1], width: 1.7, points: { show: false } })));
  }

  /** `rows`: [{at, values}], the oldest first. */
  show(rows, marks, now) {
    if (!this.plot) this.lay();
    this.rows = [];
    for (const row of rows.filter(({ at }) => at > now - SPAN_S - 2)) {
      const before = this.rows.at(-1);
      if (before && row.at - before.at > BREAK_S) this.rows.push({ at: before.at + 1, values: row.values.map(() => null) });
      this.rows.push(row);
    }
    this.plot.setData([this.rows.map(({ at }) => at - now), ...this.values.map((_, index) => this.rows.map(({ values }) => values[index] && Math.min(this.most, values[index])))]);
    this.pin(marks.map(({ at, kind, text }) => ({ at, element: h("i", { class: `mark ${kind}`, title: text }) })), now);
    this.read(this.plot.cursor.idx);
  }

  read(index) {
    const row = this.rows[index ?? this.rows.length - 1];
    this.values.forEach((output, line) => say(output, row && row.values[line] !== null ? this.format(row.values[line]) : "–"));
  }
}

const LANE = 38, FULL_MS = 1000, LABEL = 72, TOP = 8;
const bars = (size) => uPlot.paths.bars({ size });

/** One lane a shard. A shard that acknowledges writes draws a low, even line; a gap stands out, with its length. */
export class GapStrip extends TimeChart {
  constructor(format) {
    super("Time without an acknowledged write, by shard");
    this.format = format;
    this.element = this.holder;
  }

  makeRoom(lanes) { this.setHeight(LANE * lanes + TIMES + TOP); }

  show(rows, shards, now) {
    if (this.shards?.join() !== shards.join()) this.lay(shards);
    this.labelS = (LABEL * SPAN_S) / (this.plot.width - AXIS); // the room that one needs
    const seen = rows.filter(({ at }) => at > now - SPAN_S);
    const heights = (shard, index, isGap) => seen.map(({ gaps_ms: gaps, gap_ms_least: least }) => {
      const ms = gaps[shard];
      if (ms === undefined || ms >= least !== isGap) return null;
      return this.floor(index) + Math.max(0.04, Math.sqrt(Math.min(ms, FULL_MS) / FULL_MS) * 0.5);
    });
    this.plot.setData([seen.map(({ at }) => at - now), ...shards.flatMap((shard, index) => [heights(shard, index, false), heights(shard, index, true)])]);
    this.pin(shards.flatMap((shard, index) => this.longest(seen, shard).map(({ at, ms }) => ({
      at, top: this.above(index), element: h("b", { class: now - at < this.labelS / 6 ? "gap late" : "gap" }, this.format(ms)),
    }))), now);
  }

  /** The first shard is on top. */
  floor(index) { return this.shards.length - 1 - index; }

  /** Where a label stands clear of the bars of its lane. */
  above(index) { return (LANE * index * this.shards.length) / (this.shards.length + 0.2); }

  lay(shards) {
    this.shards = shards;
    const floors = shards.map((_, index) => this.floor(index));
    const lane = (floor) => ({ fillTo: () => floor, width: 0, points: { show: false } });
    this.make({ range: [-0.2, Math.max(1, shards.length)] },
      { splits: () => floors, values: () => shards },
      floors.flatMap((floor) => [
        { ...lane(floor), fill: ink("--good"), paths: bars([0.5, 3, 1]) }, { ...lane(floor), fill: ink("--bad"), paths: bars([1, 8, 4]) },
      ]), { points: { show: false } });
  }

  /** Return the gaps that get a label: the longest ones, as far as there is room. A gap is reported again while it grows, and gets only one label. */
  longest(rows, shard) {
    const gaps = rows.filter((row) => row.gaps_ms[shard] >= row.gap_ms_least).map((row) => ({ at: row.at, ms: row.gaps_ms[shard] }));
    const named = [];
    for (const gap of gaps.sort((one, other) => other.ms - one.ms)) {
      if (named.every((other) => Math.abs(other.at - gap.at) > this.labelS && (gap.at > other.at || gap.at < other.at - other.ms / 1000))) named.push(gap);
    }
    return named;
  }
}
