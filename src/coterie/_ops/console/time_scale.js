// The time axis of a waterfall. It shortens the periods in which no step worked, or a day's wait would hide all work.

/** @typedef {[start: number, end: number]} Span */

/** All shortened periods together get about this much room, relative to the work. */
const IDLE_SHARE = 0.6;
/** A period is left as it is if it is shorter than this, in seconds. */
const MIN_SHORTENED_S = 0.5;

export class TimeScale {
  /** The periods that are shortened, in their order. @type {Span[]} */
  #shortened = [];
  /** How many seconds are removed before each of them, and after the last. */
  #removedS = [0];
  #keptS = 0;
  #lengthS = 0;

  /** @param {Span} whole @param {Span[]} work */
  constructor([start, end], work) {
    this.start = start;
    this.end = end;
    const idle = gaps([start, end], work);
    const workS = end - start - idle.reduce((total, [from, to]) => total + to - from, 0);
    const roomS = IDLE_SHARE * Math.max(workS, 0.01);
    this.#shortened = idle.filter(([from, to]) => to - from > Math.max(2 * roomS, MIN_SHORTENED_S));
    this.#keptS = roomS / Math.max(1, this.#shortened.length);
    for (const [from, to] of this.#shortened) {
      this.#removedS.push(this.#removedS[this.#removedS.length - 1] + to - from - this.#keptS);
    }
    this.#lengthS = Math.max(this.#secondsAt(end), 1e-6);
  }

  /** Return where a time is on the axis, in percent. @param {number} time */
  percentAt(time) {
    return (100 * this.#secondsAt(time)) / this.#lengthS;
  }

  /** Whether a span is drawn at less than half of its length. @param {Span} span */
  shortens([start, end]) {
    return this.#secondsAt(end) - this.#secondsAt(start) < (end - start) / 2;
  }

  /** @param {number} time */
  #secondsAt(time) {
    const index = this.#shortened.findLastIndex(([from]) => from < time);
    if (index < 0) return time - this.start;
    const [from, to] = this.#shortened[index];
    const share = Math.min(1, (time - from) / (to - from));
    return time - this.start - this.#removedS[index] - share * (to - from - this.#keptS);
  }
}

/** Return the parts of `whole` that no span covers. @param {Span} whole @param {Span[]} spans */
function gaps([start, end], spans) {
  /** @type {Span[]} */
  const found = [];
  let covered = start;
  for (const [from, to] of [...spans.toSorted(([a], [b]) => a - b), [end, end]]) {
    if (from > covered) found.push([covered, from]);
    covered = Math.max(covered, to);
  }
  return found;
}
