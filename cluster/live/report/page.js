"use strict";
// Draws the figures, keeps their time axes together, and follows the reader's colour scheme. Everything that is not a
// plot is in the page already and needs none of this.
(async () => {
  const root = document.documentElement;
  const problems = [];
  const note = (text) => { problems.push(String(text)); root.dataset.problems = problems.join("; "); };
  addEventListener("error", (event) => note(event.message));
  addEventListener("unhandledrejection", (event) => note(event.reason));

  const say = (button, text) => {
    const before = button.textContent;
    button.textContent = text;
    setTimeout(() => { button.textContent = before; }, 1500);
  };
  for (const button of document.querySelectorAll("button[data-copy]")) {
    button.addEventListener("click", async () => {
      try { await navigator.clipboard.writeText(button.dataset.copy); say(button, "Copied"); }
      catch {
        // Pages opened from a file may not use the clipboard: leave the command selected.
        getSelection().selectAllChildren(button.parentElement.querySelector("pre"));
        say(button, "Selected");
      }
    });
  }
  for (const button of document.querySelectorAll("button[data-download]")) {
    button.addEventListener("click", () => {
      const text = document.getElementById("result").textContent;
      const blob = new Blob([JSON.stringify(JSON.parse(text), null, 2) + "\n"], { type: "application/json" });
      const link = document.createElement("a");
      link.href = URL.createObjectURL(blob);
      link.download = button.dataset.download;
      link.click();
      setTimeout(() => URL.revokeObjectURL(link.href), 10000);
    });
  }

  const { figures, dark } = JSON.parse(document.getElementById("figures").textContent);
  if (typeof DecompressionStream === "undefined") {
    for (const each of document.querySelectorAll(".plot")) {
      each.textContent = "This browser is too old to draw the plots; all their figures are in the tables.";
    }
    return;
  }
  const packed = Uint8Array.from(atob(document.getElementById("plotly").textContent), (c) => c.charCodeAt(0));
  const unpacker = new DecompressionStream("gzip");
  const writer = unpacker.writable.getWriter();
  writer.write(packed);
  writer.close();
  const library = document.createElement("script");
  library.textContent = await new Response(unpacker.readable).text();
  document.head.append(library);

  const scheme = matchMedia("(prefers-color-scheme: dark)");
  const recoloured = (value, key) => {
    if (Array.isArray(value)) return value.map((each) => recoloured(each, key));
    if (value && typeof value === "object") {
      return Object.fromEntries(Object.entries(value).map(([name, each]) => [name, recoloured(each, name)]));
    }
    return typeof value === "string" && /color$/i.test(key) && dark[value] ? dark[value] : value;
  };
  const shown = () => scheme.matches && !matchMedia("print").matches;
  const fitted = (figure, width) => {
    // A narrow screen gives the curves the room of the labels.
    if (width >= 560) return figure;
    const layout = figure.layout;
    layout.margin = { ...layout.margin, l: Math.min(layout.margin.l, 78), r: 8, pad: 3 };
    layout.font = { ...layout.font, size: 10.5 };
    for (const each of layout.annotations ?? []) {
      if (each.xref === "paper") each.xshift = 4 - layout.margin.l;
    }
    for (const key of Object.keys(layout)) {
      if (key.startsWith("yaxis") && layout[key].ticktext) {
        layout[key].tickfont = { ...layout[key].tickfont, size: 9.5 };
        layout[key].ticktext = layout[key].ticktext.map((text) => text.replace(/^\S+ {2}(?=\S)/, ""));
      }
      if (key.startsWith("xaxis")) layout[key].nticks = 5;
    }
    return figure;
  };

  const places = [...document.querySelectorAll(".plot")];
  const timed = places.filter((place) => "timed" in place.dataset);
  const buttons = [...document.querySelectorAll("button[data-range]")];
  const config = { responsive: true, displaylogo: false, scrollZoom: false, modeBarButtonsToRemove: ["select2d", "lasso2d", "autoScale2d"] };
  let range = null;

  const draw = async (place) => {
    const figure = structuredClone(figures[place.id]);
    const drawn = fitted(shown() ? recoloured(figure, "") : figure, place.clientWidth);
    if (range && timed.includes(place)) drawn.layout.xaxis.range = [...range];
    await Plotly.react(place, drawn.data, drawn.layout, config);
  };
  const show = async (wanted, except) => {
    range = wanted;
    for (const button of buttons) {
      const own = button.dataset.range.split(",").map(Number);
      button.setAttribute("aria-pressed", String(own.every((edge, i) => Math.abs(edge - wanted[i]) < 0.001)));
    }
    for (const place of timed) if (place !== except) await Plotly.relayout(place, { "xaxis.range": [...wanted] });
  };
  let busy = false;
  for (const place of places) {
    await draw(place);
    if (!timed.includes(place)) continue;
    place.on("plotly_relayout", async (change) => {
      if (busy || !Object.keys(change).some((key) => key.startsWith("xaxis."))) return;
      busy = true;
      try { await show([...place.layout.xaxis.range], place); } finally { busy = false; }
    });
    place.on("plotly_doubleclick", () => buttons[0]?.click());
  }
  for (const button of buttons) {
    button.addEventListener("click", async () => {
      busy = true;
      try { await show(button.dataset.range.split(",").map(Number)); } finally { busy = false; }
    });
  }
  const redraw = async () => { for (const place of places) await draw(place); };
  scheme.addEventListener("change", redraw);
  matchMedia("print").addEventListener("change", redraw);
  let narrow = innerWidth < 640;
  addEventListener("resize", () => {
    if ((innerWidth < 640) !== narrow) { narrow = !narrow; redraw(); }
  });
  root.dataset.drawn = String(places.length);
})();
