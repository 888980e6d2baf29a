// The pages that extensions add. Each is a script called `*.page.js` that exports a `Page` as `page`.

import { redraw } from "./dom.js";
import { emptyPage } from "./widgets.js";

/**
 * How a finding of the doctor links to a page.
 * @typedef {object} Area
 * @property {string} label The text of the link.
 * @property {string} [parameter] The parameter of the address that receives the finding's first subject.
 */
/**
 * @typedef {object} Page
 * @property {string} name Its address, without the `#`.
 * @property {string} title
 * @property {() => import("./dom.js").Content} draw
 * @property {string[]} [needs] The menu omits the page unless the program declares one of these kinds.
 * @property {Record<string, Area>} [areas] The findings that link to it, by their `area`.
 */

/** @type {Page[] | undefined} */
let loaded;
let loading = false;

export const addedPages = () => loaded ?? [];

/** Start to import the scripts, and return whether that has finished. @param {string[]} scripts */
export function loadPages(scripts) {
  if (!scripts.length || loaded) return true;
  if (!loading)
    Promise.all(scripts.map(load)).then((pages) => {
      loaded = pages;
      redraw();
    });
  loading = true;
  return false;
}

/** A script that fails must not break the other pages. @param {string} script @returns {Promise<Page>} */
async function load(script) {
  try {
    const { page } = await import(`./${script}`);
    if (!page) throw new TypeError(`${script} does not export \`page\``);
    return page;
  } catch (error) {
    const name = script.replace(".page.js", "");
    return {
      name,
      title: name,
      draw: () => emptyPage("This page could not be loaded", `Try to reload. ${error}`),
    };
  }
}
