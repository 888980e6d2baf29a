// The address holds the view and what is open in it, so every picture has a link: `#runs?run=pay/o-7`.

import { redraw } from "./dom.js";

/** @typedef {Record<string, string | number | null | undefined>} Params */

/** Return the name of the view, or an empty string for the first one. */
export function currentView() {
  return location.hash.slice(1).split("?")[0];
}

function params() {
  return new URLSearchParams(location.hash.replace(/^[^?]*/, ""));
}

/** @param {string} name */
export function param(name) {
  return params().get(name) ?? "";
}

/** Return the address of a view. @param {string} view @param {Params} values */
export function address(view, values = {}) {
  const pairs = Object.entries(values).map(([name, value]) => [name, String(value ?? "")]);
  const query = new URLSearchParams(pairs.filter(([, value]) => value));
  return query.size ? `#${view}?${query}` : `#${view}`;
}

/** Return the current address with some parameters changed. @param {Params} changes */
export function here(changes) {
  return address(currentView(), { ...Object.fromEntries(params()), ...changes });
}

/** Change parameters without a new entry in the browser's history. @param {Params} changes */
export function setParams(changes) {
  history.replaceState(history.state, "", here(changes));
  redraw();
}

/** Follow a link without a new entry in the history. @param {MouseEvent & { currentTarget: HTMLAnchorElement }} event */
export function inPlace(event) {
  if (event.ctrlKey || event.metaKey || event.shiftKey) return;
  event.preventDefault();
  location.replace(event.currentTarget.href);
}

/** Return the address of a run's page. @param {string} run */
export const runAddress = (run) => address("runs", { run });
