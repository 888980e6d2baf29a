// A short message in the corner of the page. Screen readers read it aloud.

import { find } from "./dom.js";

const SHOWN_MS = 8000;
let timer = 0;

/** @param {string} text */
export function announce(text) {
  find("#toast")?.replaceChildren(text);
  clearTimeout(timer);
  timer = setTimeout(() => find("#toast")?.replaceChildren(), SHOWN_MS);
}
