// Live queries. A view calls `live` while it is drawn, and is drawn again with every new answer.
// Only the latest answer of each query on the page is kept, so an open tab does not grow.

import { ApiError, request } from "./api.js";
import { find } from "./dom.js";
import { toJson } from "./format.js";

/** @import { Api } from "coterie-api" */
/** @template T @typedef {{ data?: T, error?: ApiError }} Answer */
/**
 * @typedef {object} Options
 * @property {number} [everyS] The time between an answer and the next request.
 * @property {boolean} [once] The answer does not change, so do not poll.
 * @property {boolean} [smooth] When the arguments change, keep the old answer until the new one arrives.
 * @property {string} [holdWhile] No updates while this selector matches, so that rows do not dodge the mouse.
 */

const MAX_PAUSE_MS = 30_000;
/** A mouse that rests on a list for longer no longer holds it. */
const HOLD_MS = 5000;
const TYPING_MS = 120;
/** @type {Map<string, Query>} */
let queries = new Map();
/** @type {Map<string, Query>} */
let previous = new Map();

let mouseMovedAt = -Infinity;
addEventListener("mousemove", () => (mouseMovedAt = performance.now()));

export const updates = { frozen: false };

class Query {
  /** @type {Answer<any>} */
  answer = {};
  #timer = 0;
  #abort = new AbortController();

  /** @param {keyof Api} name @param {any} args @param {Options} options */
  constructor(name, args, options) {
    this.name = name;
    this.args = args;
    this.options = options;
  }

  start(delayMs = 0) {
    this.stop();
    this.#abort = new AbortController();
    if (delayMs) this.#timer = setTimeout(() => this.#fetch(), delayMs);
    else this.#fetch();
  }

  stop() {
    clearTimeout(this.#timer);
    this.#abort.abort();
  }

  async #fetch() {
    const { signal } = this.#abort;
    const began = performance.now();
    const answer = await request(this.name, this.args, signal).then(
      (data) => ({ data }),
      (error) => ({
        data: [400, 401, 403, 404, 422].includes(error.status) ? undefined : this.answer.data,
        error,
      }),
    );
    if (signal.aborted) return;
    this.answer = answer;
    dispatchEvent(new Event("answer"));
    if (this.options.once && !this.answer.error) return;
    const status = this.answer.error?.status;
    // A cluster that answers slowly is asked less often, but a lost connection is tried again soon.
    let pauseMs = status === 0 ? 0 : 4 * (performance.now() - began);
    if (status === 401 || status === 403) pauseMs = MAX_PAUSE_MS; // Every refusal is logged.
    this.#poll(Math.max(1000 * (this.options.everyS ?? 2), Math.min(pauseMs, MAX_PAUSE_MS)));
  }

  /** @param {number} delayMs */
  #poll(delayMs) {
    const { holdWhile } = this.options;
    this.#timer = setTimeout(() => {
      const pointedAt = holdWhile && performance.now() < mouseMovedAt + HOLD_MS && find(holdWhile);
      if (updates.frozen || document.hidden || pointedAt) this.#poll(500);
      else this.#fetch();
    }, delayMs);
  }
}

/**
 * Return the latest answer to a query, and keep it up to date for as long as the page asks for it.
 * @template {keyof Api} Name
 * @param {Name} name @param {Api[Name]["args"]} args @param {Options} options
 * @returns {Answer<Api[Name]["result"]>}
 */
export function live(name, args, options = {}) {
  const key = name + toJson(args);
  let query = queries.get(key) ?? previous.get(key);
  if (!query) {
    query = new Query(name, args, options);
    const similar = options.smooth && [...previous.values()].find((each) => each.name === name);
    if (similar) query.answer = similar.answer;
    query.start(similar ? TYPING_MS : 0);
  }
  query.options = options;
  queries.set(key, query);
  return query.answer;
}

/** Run `draw`, then stop and forget the queries that it did not ask for. @param {() => void} draw */
export function trackQueries(draw) {
  [previous, queries] = [queries, new Map()];
  try {
    draw();
  } finally {
    for (const [key, query] of previous) if (!queries.has(key)) query.stop();
    previous.clear();
  }
}

/** Repeat all queries now, because something has changed. */
export function refresh() {
  for (const query of queries.values()) query.start();
}
