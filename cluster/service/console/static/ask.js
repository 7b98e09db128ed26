// Menus, questions and short messages.
import { byId, h } from "./dom.js";

/** A menu below `button`. `items`: [{label, hint, run, danger}], or null for a line between them. */
export function openMenu(button, items, head = null) {
  const menu = h("div", { class: "menu", popover: "auto", role: "menu" });
  const choices = items.filter((item) => item !== false).map((item) => item && h("button", {
    type: "button", role: "menuitem", class: item.danger ? "danger" : null, disabled: Boolean(item.off),
    onclick: () => { menu.hidePopover(); item.run(); },
  }, item.label, item.hint ? h("small", {}, item.hint) : null));
  menu.append(...(head ? [head] : []), ...choices.map((choice) => choice ?? h("hr")));
  const buttons = () => [...menu.querySelectorAll("button:not([disabled])")];
  menu.addEventListener("keydown", (event) => {
    const all = buttons(), here = all.indexOf(document.activeElement);
    const next = { ArrowDown: here + 1, ArrowUp: here - 1, Home: 0, End: all.length - 1 }[event.key];
    if (next === undefined) return;
    event.preventDefault();
    all[(next + all.length) % all.length]?.focus();
  });
  menu.addEventListener("toggle", (event) => {
    if (event.newState !== "closed") return;
    button.setAttribute("aria-expanded", "false");
    if (menu.contains(document.activeElement) || document.activeElement === document.body) button.focus();
    menu.remove();
  });
  document.body.append(menu);
  button.setAttribute("aria-expanded", "true");
  menu.showPopover();
  const place = button.getBoundingClientRect(), size = menu.getBoundingClientRect();
  const left = Math.min(place.left, innerWidth - size.width - 8);
  const below = place.bottom + 4 + size.height < innerHeight;
  menu.style.left = `${Math.max(8, left)}px`;
  menu.style.top = `${below ? place.bottom + 4 : Math.max(8, place.top - size.height - 4)}px`;
  buttons()[0]?.focus();
}

/** A dialog with fields. Resolves to their values by name, or null if it was left. `send` may throw what is wrong. */
export function ask({ title, text, fields = [], yes, no = "Cancel", danger = false, send = null }) {
  return new Promise((resolve) => {
    let result = null;
    const trouble = h("p", { class: "trouble", role: "alert" });
    const submit = h("button", { class: danger ? "danger solid" : "solid" }, yes);
    const form = h("form", { method: "dialog" },
      h("h2", {}, title),
      ...[text ?? []].flat().map((each) => (typeof each === "string" ? h("p", {}, each) : each)),
      ...fields.map(field),
      trouble,
      h("div", { class: "choices" }, no && h("button", { type: "button", onclick: () => dialog.close() }, no), submit));
    const dialog = h("dialog", { "aria-label": title }, form);
    form.addEventListener("submit", async (event) => {
      event.preventDefault();
      const values = Object.fromEntries([...new FormData(form)]);
      submit.disabled = true;
      trouble.textContent = "";
      try {
        if (send) await send(values);
        result = values;
        dialog.close();
      } catch (error) {
        trouble.textContent = error.message;
        submit.disabled = false;
      }
    });
    dialog.addEventListener("close", () => { dialog.remove(); resolve(result); });
    document.body.append(dialog);
    dialog.showModal();
    (form.querySelector("input, select") ?? submit).focus();
  });
}

function field({ name, label, hint, options, ...attributes }) {
  const id = `field-${name}`;
  const input = options
    ? h("select", { id, name }, ...options.map(([value, text]) => h("option", { value, selected: value === attributes.value }, text)))
    : h("input", { id, name, autocomplete: "off", spellcheck: "false", ...attributes, "aria-describedby": hint ? `${id}-hint` : null });
  const isCheck = attributes.type === "checkbox";
  return h("div", { class: isCheck ? "field check" : "field" },
    isCheck ? [input, h("label", { for: id }, label)] : [h("label", { for: id }, label), input],
    hint ? h("small", { id: `${id}-hint` }, hint) : null);
}

export function toast(text, isBad = false) {
  const note = h("div", { class: isBad ? "toast bad" : "toast" }, text,
    h("button", { type: "button", class: "quiet", "aria-label": "Dismiss", onclick: () => note.remove() }, "✕"));
  byId("toasts").append(note);
  setTimeout(() => note.remove(), isBad ? 12_000 : 4_000);
}

/** Runs it while the button says so; what goes wrong is said. */
export async function busy(button, run) {
  if (button.getAttribute("aria-busy")) return;
  button.setAttribute("aria-busy", "true");
  try { await run(); } catch (error) { toast(error.message, true); } finally { button.removeAttribute("aria-busy"); }
}
