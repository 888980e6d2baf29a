// Numbers, times and lists as people read them. Times are Unix seconds, shown in the browser's time zone.

const INTEGER = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const SMALL = new Intl.NumberFormat("en", { maximumSignificantDigits: 2 });
const TIME = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });
const DATE = new Intl.DateTimeFormat("en-GB", { day: "numeric", month: "short", year: "numeric" });
const LIST = new Intl.ListFormat("en-GB");

/** @param {number} value */
export function number(value) {
  return (Math.abs(value) < 10 ? SMALL : INTEGER).format(value);
}

/** `count(2, "run is", "runs are")` is "2 runs are". @param {number} n @param {string} one */
export function count(n, one, many = `${one}s`) {
  return `${number(n)} ${n === 1 ? one : many}`;
}

/** @param {number} part @param {number} whole */
export function percent(part, whole) {
  return `${number(whole ? (100 * part) / whole : 0)}%`;
}

/** @param {number | null | undefined} seconds */
export function duration(seconds) {
  if (seconds == null) return "–";
  /** @type {[number, string][]} */
  const units = [
    [86400, "days"],
    [3600, "h"],
    [60, "min"],
  ];
  const [size, unit] =
    units.find(([size]) => seconds >= 2 * size) ?? (seconds < 1 ? [0.001, "ms"] : [1, "s"]);
  return `${number(Math.max(0, seconds) / size)}\u00a0${unit}`;
}

/** Return a time of day, with its date unless that is today. @param {number | null | undefined} time */
export function moment(time) {
  if (!time) return "–";
  const day = DATE.format(time * 1000);
  return (day === DATE.format() ? "" : `${day} `) + TIME.format(time * 1000);
}

/** Return a time that `moment` has written in ISO 8601. Return other text as it is. @param {string} text */
export function fromMoment(text) {
  const [, day = DATE.format(), time] = /^(?:(\d+ \w+ \d{4}) )?(\d\d:\d\d:\d\d)$/.exec(text.trim()) ?? [];
  const date = new Date(`${day} ${time}`);
  return time && date.getTime() && DATE.format(date) === day ? date.toISOString() : text;
}

/** Return the time of day with milliseconds. @param {number} time */
export function exactMoment(time) {
  return `${moment(time)}.${String(Math.floor(1000 * time) % 1000).padStart(3, "0")}`;
}

/** Split the path of a run into its task and its id, of which a generated one is shortened. @param {string} path */
export function nameOfRun(path) {
  const [task, quoted = ""] = path.split("/");
  const id = quoted.replace(/%(2F|25)/g, decodeURIComponent);
  const isGenerated = /^(?=.*\d)(?:[0-9A-Za-z]{22,}|[0-9a-f-]{36})$/.test(id);
  return { task, id, shortId: isGenerated ? `…${id.slice(-6)}` : id, isGenerated };
}

/** Return "a, b, c and 4 more". @param {string[]} names */
export function list(names) {
  return LIST.format(names.length > 4 ? [...names.slice(0, 3), `${names.length - 3} more`] : names);
}

/** @param {string} text */
export function capitalize(text) {
  return text.charAt(0).toUpperCase() + text.slice(1);
}

/** @template T @param {T[]} items @param {(item: T) => number} value */
export function sum(items, value) {
  return items.reduce((total, item) => total + value(item), 0);
}

/** Compares names so that shop-2 comes before shop-10. */
export const compareNames = new Intl.Collator("en", { numeric: true }).compare;

/** Quote an argument for a POSIX shell. @param {string} word */
export function quote(word) {
  return /^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", `'"'"'`)}'`;
}

/** Parse JSON. Integers too large for a double become `BigInt`s, so no digit changes. @param {string} text */
export function parseJson(text) {
  if (!/(?<![.\d])\d{16}/.test(text)) return JSON.parse(text);
  return JSON.parse(text, (_, value, { source = "" } = {}) =>
    /^-?\d+$/.test(source) && !Number.isSafeInteger(value) ? BigInt(source) : value,
  );
}

/** The inverse of `parseJson`. @param {unknown} value */
export function toJson(value, indent = 0) {
  const { rawJSON } = /** @type {any} */ (JSON);
  return JSON.stringify(value, (_, each) => (typeof each === "bigint" ? rawJSON(each) : each), indent);
}

/** Indent JSON text. Return other text as it is. @param {string} text */
export function indentJson(text) {
  try {
    return toJson(parseJson(text), 2);
  } catch {
    return text;
  }
}
