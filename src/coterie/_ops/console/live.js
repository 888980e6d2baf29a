// Live queries. A view calls `live` while it is drawn, and is drawn again with every new answer.
// Only the latest answer of each query on the page is kept, so an open tab does not grow.

import { ApiError, request } from "./api.js";
import { find } from "./dom.js";
import { toJson } from "./format.js";

/** @import { Api } from "coterie-api" */
/** @template T @typedef {{ data?: T, error?: ApiError }} Answer */
/**
 * @typedef {object} Options
 * @property {number | ((data: any) => number)} [everyS] The time between an answer and the next request.
 * @property {boolean} [once] The answer does not change, so do not poll.
 * @property {string} [revision] Ask again when this changes. It comes from a query that is cheap to poll.
 * @property {boolean} [later] It may be slow, so it waits until the page has shown its other answers.
 * @property {boolean} [smooth] When the arguments change, keep the old answer until the new one arrives.
 * @property {string} [owner] Keeps the query apart from an equal one, whose answer may be older.
 * @property {string} [holdWhile] No updates while this selector matches, so that rows do not dodge the mouse.
 */

const MAX_PAUSE_MS = 30_000;
/** A mouse that rests on a list for longer no longer holds it. */
const HOLD_MS = 5000;
const TYPING_MS = 120;
const PAINT_MS = 100;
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
  hasStarted = false;
  #timer = 0;
  /** The revision that the answer is for, or null while a request is in progress. @type {string | undefined | null} */
  #revision = null;
  #pauseEndsAt = 0;
  #abort = new AbortController();

  /** @param {keyof Api} name @param {any} args @param {Options} options */
  constructor(name, args, options) {
    this.name = name;
    this.args = args;
    this.options = options;
  }

  start(delayMs = 0) {
    this.stop();
    this.hasStarted = true;
    this.#abort = new AbortController();
    this.#revision = null;
    if (delayMs) this.#timer = setTimeout(() => this.#fetch(), delayMs);
    else this.#fetch();
  }

  stop() {
    clearTimeout(this.#timer);
    this.#abort.abort();
  }

  /** @param {Options} options */
  update(options) {
    const isRevised = options.revision !== this.options.revision;
    this.options = options;
    if (isRevised && this.#revision !== null) this.#schedule();
  }

  async #fetch() {
    const { signal } = this.#abort;
    const { revision } = this.options;
    const began = performance.now();
    this.#revision = null;
    const answer = await request(this.name, this.args, signal, revision).then(
      (data) => ({ data }),
      (error) => ({
        data: [400, 401, 403, 404, 422].includes(error.status) ? undefined : this.answer.data,
        error,
      }),
    );
    if (signal.aborted) return;
    this.answer = answer;
    this.#revision = revision;
    const status = this.answer.error?.status;
    // A cluster that answers slowly is asked less often, but a lost connection is tried again soon.
    let pauseMs = status === 0 ? 0 : 4 * (performance.now() - began);
    if (status === 401 || status === 403) pauseMs = MAX_PAUSE_MS; // Every refusal is logged.
    this.#pauseEndsAt = performance.now() + Math.min(pauseMs, MAX_PAUSE_MS);
    this.#schedule();
    dispatchEvent(new Event("answer"));
  }

  #schedule() {
    const { revision, once, everyS = 2 } = this.options;
    const { data, error } = this.answer;
    const intervalS = typeof everyS === "number" ? everyS : error ? 2 : everyS(data);
    const pauseMs = this.#pauseEndsAt - performance.now();
    clearTimeout(this.#timer);
    if (revision !== this.#revision) this.#poll(pauseMs);
    else if (!once || error) this.#poll(Math.max(1000 * intervalS, pauseMs));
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
  const key = name + toJson(args) + (options.owner ?? "");
  let query = queries.get(key) ?? previous.get(key);
  if (!query) {
    query = new Query(name, args, options);
    const similar = options.smooth && [...previous.values()].find((each) => each.name === name);
    if (similar) query.answer = similar.answer;
  }
  if (!query.hasStarted && !options.later) query.start(query.answer.data ? TYPING_MS : 0);
  query.update(options);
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
  const all = [...queries.values()];
  const isLoading = all.some((query) => !query.options.later && isUnanswered(query));
  if (!isLoading) for (const query of all) if (!query.hasStarted) query.start(PAINT_MS);
}

/** @param {Query} query */
const isUnanswered = ({ answer }) => !answer.error && !("data" in answer);
/** Whether the page has all its answers, also those that come later and may move its parts. */
export const isComplete = () => !queries.values().some(isUnanswered);

/** Repeat all queries now, because something has changed. */
export function refresh() {
  for (const query of queries.values()) query.start();
}
