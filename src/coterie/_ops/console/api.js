// Requests to the gateway, which serves the queries and actions of `_ops/admin` and of extensions.

import { capitalize, parseJson, toJson } from "./format.js";

/** @import { Api } from "coterie-api" */

/** A token that the user has typed. It stays in memory, so a reload forgets it. */
export const credentials = { token: "" };

export class ApiError extends Error {
  /** @param {number} status 0 if there was no answer. @param {Record<string, any>} problem RFC 9457. */
  constructor(status, { detail, hint, outcome, errors }) {
    super([detail, hint && capitalize(hint)].filter(Boolean).join("\n"));
    this.status = status;
    this.outcome = outcome ?? "unknown";
    /** The argument that was refused, if the node names one. @type {{ parameter: string, message: string } | undefined} */
    this.fault = errors?.[0];
  }
}

/**
 * Send one request, and never repeat it. Throws only `ApiError`.
 * @template {keyof Api} Name
 * @param {Name} name @param {Api[Name]["args"]} args @param {AbortSignal} [cancel]
 * @param {string} [revision] See `Options` in `live.js`.
 * @returns {Promise<Api[Name]["result"]>}
 */
export async function request(name, args, cancel, revision) {
  // `about` is the heartbeat. It does no work, so a paused node is noticed soon.
  const timeout = AbortSignal.timeout(name === "about" ? 5000 : 120_000);
  const signal = cancel ? AbortSignal.any([cancel, timeout]) : timeout;
  const headers = {
    "content-type": "application/json",
    ...(revision && { "coterie-revision": revision }),
    ...(credentials.token && { authorization: `Bearer ${credentials.token}` }),
  };
  let response, body;
  try {
    response = await fetch(`api/${name}`, { method: "POST", headers, body: toJson(args), signal });
    body = parseJson(await response.text());
  } catch {
    throw new ApiError(0, { detail: "the node did not respond." });
  }
  if (!response.ok) throw new ApiError(response.status, { detail: `HTTP ${response.status}`, ...body });
  return body;
}
