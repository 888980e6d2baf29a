// The dialog that changes the limits of a queue or of a key.

import { actionButton } from "./actions.js";

/**
 * It sends only the fields that were edited, so that it undoes no change by somebody else.
 * @param {{ name: string, key?: string }} subject @param {Record<string, number | null>} current
 * @param {Record<string, string>} fields @param {string} [title]
 */
export function limitsButton(subject, current, fields, title) {
  /** @param {Record<string, number | null>} edited */
  function finish(edited) {
    const changed = Object.keys(current).filter((name) => edited[name] !== current[name]);
    const unset = changed.filter((name) => edited[name] === null);
    return { ...subject, ...Object.fromEntries(changed.map((name) => [name, edited[name]])), unset };
  }
  return actionButton("Set limits", "set_queue", { ...subject, ...current }, { fields, finish, title });
}
