// Back and Forward return to where the user was: the scroll position, and the link that had the focus.
// The browser cannot do that alone, because a page is short until its answers have arrived.

import { find } from "./dom.js";
import { isComplete } from "./live.js";

/** `linkTop` is where the link stood in the window. @typedef {{ top: number, link?: string | null, linkTop: number }} Place */

const MAX_PLACES = 100;
/** By the key of an entry of the history. @type {Map<number, Place>} */
const places = new Map();
/** The place to return to as soon as the page is complete. @type {Place | undefined} */
let wanted;

/** Return the key of the current entry of the history. A new entry gets one. @returns {number} */
function entryKey() {
  if (history.state === null) history.replaceState(Math.random(), "");
  return history.state;
}

let shownEntry = entryKey();

/** @returns {Place} */
function currentPlace() {
  const link = find("main a:focus");
  return { top: scrollY, link: link?.getAttribute("href"), linkTop: link?.getBoundingClientRect().top ?? 0 };
}

/** Note the place on the page that the user leaves. Return whether the next page has one to return to. */
export function leavePlace() {
  places.delete(shownEntry);
  places.set(shownEntry, wanted ?? currentPlace());
  if (places.size > MAX_PLACES) places.delete([...places.keys()][0]);
  const left = shownEntry;
  shownEntry = entryKey();
  wanted = shownEntry === left ? undefined : places.get(shownEntry);
  return wanted !== undefined;
}

function returnToPlace() {
  if (!wanted) return;
  const { top, link, linkTop } = wanted;
  scrollTo(0, top);
  if (find("[aria-busy]") || !isComplete()) return;
  const anchor = link ? find(`main a[href="${CSS.escape(link)}"]`) : null;
  if (anchor) scrollBy(0, anchor.getBoundingClientRect().top - linkTop); // Rows may have come or gone.
  (anchor ?? find("main"))?.focus({ preventScroll: true });
  wanted = undefined;
}

history.scrollRestoration = "manual";
addEventListener("drawn", returnToPlace);
for (const input of ["wheel", "pointerdown", "keydown"]) addEventListener(input, () => (wanted = undefined));
