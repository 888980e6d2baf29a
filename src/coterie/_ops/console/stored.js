// Stored values, which the app may no longer be able to decode.

import { badge, jsonBlock, notice, row } from "./widgets.js";

/** @import { Undecodable } from "coterie-api" */

/** @param {Undecodable} undecodable */
export const decodingProblem = ({ reason }) => row(badge("warning", "Cannot be decoded"), reason);

/** A value as JSON, or else raw and with the reason. @param {string | null} value @param {Undecodable | null} undecodable */
export function storedValue(value, undecodable) {
  if (!undecodable) return jsonBlock(value);
  return [notice("warning", decodingProblem(undecodable)), jsonBlock(undecodable.raw)];
}
