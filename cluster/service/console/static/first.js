"use strict";
// Part of the page itself, so that it runs whatever happens to the other files.
// A browser drops what it is loading when the machine's network changes. Without its files the page would stay empty.
addEventListener("error", ({ target }) => {
  if (target instanceof HTMLScriptElement || target instanceof HTMLLinkElement) setTimeout(() => location.reload(), 1000);
}, true);
// Before the first paint, so that a chosen colour scheme does not flash.
try {
  const chosen = localStorage.getItem("theme");
  if (chosen) document.documentElement.dataset.theme = chosen;
} catch { /* storage is off: the system's scheme it is */ }
// Asked now, so that the answer is there when the other scripts are.
window.firstList = fetch("/console/clusters").then((answer) => answer.json()).catch(() => ({}));
