// Keyboard shortcuts, and what they open or switch: the palette, the help, the theme.

import { closeDialog, openDialog } from "./dialog.js";
import { find, h, redraw } from "./dom.js";
import { updates } from "./live.js";
import { address } from "./route.js";
import { menu, views } from "./views.js";
import { button, facts, row, withValue } from "./widgets.js";

const MAX_OPTIONS = 12;
const { style } = document.documentElement;
/** @type {Record<string, string>} */
let preferences = {};
try {
  preferences = localStorage;
} catch {
  // The browser forbids storage, so preferences last until the page is reloaded.
}
style.colorScheme = preferences.coterieTheme ?? "";

/** @type {Record<string, [string, () => void]>} */
const KEYS = {
  "/": ["Filter the list", () => find("main [type=search]")?.focus()],
  j: ["Next row", () => moveFocus(1)],
  k: ["Previous row", () => moveFocus(-1)],
  x: ["Select the row", () => find("tr:focus-within [type=checkbox]")?.click()],
  f: ["Freeze or resume updates", toggleFreeze],
  t: ["Light or dark", toggleTheme],
  "?": ["This help", openHelp],
};

/** @param {KeyboardEvent} event */
export function onKey(event) {
  if (find("dialog") || !find("nav") || event.altKey) return;
  const typing = find(":is(input:not([type=checkbox], [type=range]), textarea, select):focus");
  const view = /^\d$/.test(event.key) && menu()[(Number(event.key) + 9) % 10];
  if (event.ctrlKey || event.metaKey) {
    if (event.key !== "k") return;
    openPalette();
  } else if (typing && event.key === "Escape") find("main")?.focus({ preventScroll: true });
  else if (typing || preferences.coterieKeysOff) return;
  else if (view) location.hash = view.name;
  else if (event.key in KEYS) KEYS[event.key][1]();
  else return;
  event.preventDefault();
}

export function isDark() {
  return style.colorScheme
    ? style.colorScheme === "dark"
    : matchMedia("(prefers-color-scheme: dark)").matches;
}

export function toggleTheme() {
  preferences.coterieTheme = style.colorScheme = isDark() ? "light" : "dark";
  redraw();
}

export function toggleFreeze() {
  updates.frozen = !updates.frozen;
  redraw();
}

/** @param {string} selector */
function findAll(selector) {
  return /** @type {HTMLElement[]} */ ([...document.querySelectorAll(selector)]);
}

/** @param {number} step */
function moveFocus(step) {
  const links = findAll(".pick");
  const focused = links.findIndex((link) => link.closest("tr, li")?.matches(":focus-within"));
  const current = links.findIndex((link) => link.closest("[aria-current]"));
  links[focused < 0 ? Math.max(0, current) : Math.max(0, focused + step)]?.focus();
}

export function openHelp() {
  const keys = Object.fromEntries(Object.entries(KEYS).map(([key, [meaning]]) => [key, meaning]));
  // Speech input presses single keys by accident, so users can turn them off (WCAG 2.1.4).
  const onchange = () => (preferences.coterieKeysOff = preferences.coterieKeysOff ? "" : "yes");
  openDialog(() =>
    h(
      "div.stack",
      {},
      h("h2", { id: "dialog-title" }, "Keys"),
      facts({ "Ctrl K": "Find a view, an action or a run", "1 to 9, 0": "Go to a view", ...keys }),
      row(
        h(
          "label.row",
          {},
          h("input", { type: "checkbox", checked: !preferences.coterieKeysOff, onchange }),
          "Use single keys",
        ),
        button("Close", closeDialog),
      ),
    ),
  );
}

/** Return the views, the actions on the page and the searches that fit. @param {string} text */
function paletteOptions(text) {
  /** @param {string} label @param {string} href */
  const jump = (label, href) => ({ label, run: () => location.assign(href) });
  const actions = findAll("[data-action]").map((element) => {
    const subject = element.closest("tr, li, section")?.querySelector("td, h2")?.textContent;
    return { label: [element.textContent, subject].filter(Boolean).join(": "), run: () => element.click() };
  });
  // Also the views that the menu lacks: code can take a lock that is not declared.
  const known = [...views().map(({ title, name }) => jump(title, address(name))), ...actions];
  const words = text.toLowerCase().split(" ");
  const options = known.filter(({ label }) => words.every((word) => label.toLowerCase().includes(word)));
  const runs = menu().find(({ name }) => name === "runs");
  if (text && runs)
    options.push(
      jump(`Search ${runs.title.toLowerCase()} for ${text}`, address(runs.name, { search: text })),
    );
  return options.slice(0, MAX_OPTIONS);
}

export function openPalette() {
  let options = paletteOptions("");
  let active = 0;
  /** @param {number} index */
  function choose(index) {
    closeDialog();
    options[index].run();
  }
  const oninput = withValue((text) => {
    [options, active] = [paletteOptions(text.trim()), 0];
    redraw();
  });
  /** @param {KeyboardEvent} event */
  function onkeydown(event) {
    const step = { ArrowDown: 1, ArrowUp: options.length - 1 }[event.key];
    if (step !== undefined) active = (active + step) % options.length;
    else if (event.key === "Enter") choose(active);
    else return;
    event.preventDefault();
    redraw();
  }
  const named = { "aria-labelledby": "dialog-title" };
  const combobox = { ...named, role: "combobox", "aria-expanded": true, "aria-controls": "options" };
  openDialog(() =>
    h(
      "div.stack",
      {},
      h("h2", { id: "dialog-title" }, "Find a view, an action or a run"),
      h("input", { ...combobox, "aria-activedescendant": `option-${active}`, oninput, onkeydown }),
      h(
        "ul",
        { ...named, id: "options", role: "listbox" },
        options.map(({ label }, n) =>
          h(
            "li",
            { id: `option-${n}`, role: "option", "aria-selected": n === active, onclick: () => choose(n) },
            label,
          ),
        ),
      ),
      row(button("Close", closeDialog)),
    ),
  );
}
