// The frame around the views, and the events that draw the page.

import { dialog } from "./dialog.js";
import { find, h, patch, redraw } from "./dom.js";
import { diagnosis, needsYou, viewOf } from "./findings.js";
import { moment } from "./format.js";
import { isDark, onKey, openHelp, openPalette, toggleFreeze, toggleTheme } from "./keys.js";
import { live, refresh, trackQueries, updates } from "./live.js";
import { loadPages } from "./pages.js";
import { pauseBanner } from "./queues.js";
import { address, currentView } from "./route.js";
import { about, loginPage } from "./session.js";
import { menu, views } from "./views.js";
import { button, headline, link, loaded } from "./widgets.js";

let menuOpen = false;
let shownView = currentView();
let scheduled = false;

function page() {
  const answer = live("about", {});
  const { data, error } = answer;
  if (error?.status === 401 || error?.status === 403) return loginPage(error);
  if (!data || !loadPages(data.pages))
    return h(
      "main.login",
      {},
      h("h1", {}, "Connecting to the node"),
      loaded(answer, () => null),
    );
  const urgent = diagnosis().data?.findings.filter(needsYou).map(viewOf) ?? [];
  const view = views().find(({ name }) => name === currentView());
  document.title = `${urgent.length ? `(${urgent.length}) ` : ""}${view?.title ?? "Not found"} · ${data.app} · Coterie`;
  const lost = `${data.node}, which serves this page, does not answer. What you see is from ${moment(data.time)}. Reconnecting…`;
  return [
    topBar(),
    navigation(urgent),
    h(
      "main",
      { key: "views", tabindex: -1, class: !error && !updates.frozen && "live" },
      error && h("p.banner", { role: "alert" }, lost),
      pauseBanner(),
      h("div.view", { key: currentView() }, content(view)),
    ),
    dialog(),
  ];
}

/** @param {ReturnType<typeof views>[number] | undefined} view */
function content(view) {
  try {
    return view?.draw() ?? headline("There is no such page.", link("#overview", "Go to the overview"));
  } catch (error) {
    reportError(error);
    return headline("This view cannot be displayed.", `If Coterie was upgraded, reload the page. ${error}`);
  }
}

function topBar() {
  return h(
    "header.top",
    {},
    button("Skip to the content", () => find("main")?.focus(), { class: "skip" }),
    h("b", {}, "Coterie"),
    h("span.app", {}, about().app),
    h("span.faint.wide", {}, `${updates.frozen ? "Frozen at" : "Updated"} ${moment(about().time)}`),
    button("Freeze", toggleFreeze, { "aria-pressed": updates.frozen }),
    button(["Find", h("kbd.wide", {}, "Ctrl K")], openPalette),
    button(isDark() ? "Light" : "Dark", toggleTheme),
    button("Keys", openHelp, { class: "wide" }),
  );
}

/** @param {string[]} urgent The view of each finding that needs a person. */
function navigation(urgent) {
  const { node, version, principal, may_act } = about();
  const links = menu().map(({ name, title }) => {
    const n = urgent.filter((view) => name === "overview" || view === name).length;
    return h(
      "a",
      { href: address(name), "aria-current": name === currentView() ? "page" : null },
      title,
      n > 0 && h("b.need", {}, n, h("span.unseen", {}, " to look at")),
    );
  });
  function toggle() {
    menuOpen = !menuOpen;
    redraw();
  }
  const lines = [
    principal && link("../login", principal),
    !may_act && "Read-only access",
    `Served by ${node}`,
    `Coterie ${version}`,
  ];
  return h(
    "nav",
    { "aria-label": "Views" },
    links,
    button("More", toggle, { class: "more", "aria-expanded": menuOpen }),
    h(
      "p.faint.wide",
      {},
      lines.map((line) => line && [line, h("br")]),
    ),
  );
}

function draw() {
  const focused = document.activeElement;
  trackQueries(() => patch(/** @type {HTMLElement} */ (find("#page")), page()));
  if (!focused?.isConnected) find("main")?.focus({ preventScroll: true });
  /** @type {HTMLDialogElement | null} */ (find("dialog:not([open])"))?.showModal();
}

/** Draw answers that arrive together only once. */
function drawSoon() {
  if (!find("nav")) return draw(); // The first view sends its queries without waiting for a frame.
  if (scheduled) return;
  scheduled = true;
  requestAnimationFrame(() => {
    scheduled = false;
    draw();
  });
}

function navigate() {
  menuOpen = false;
  draw();
  if (shownView !== currentView()) {
    shownView = currentView();
    scrollTo(0, 0);
    find("main")?.focus({ preventScroll: true });
  } else {
    const detail = find("[data-detail]");
    const top = detail?.getBoundingClientRect().top ?? 0;
    if (top < 0 || top > 0.8 * innerHeight) detail?.scrollIntoView({ block: "nearest" });
  }
}

addEventListener("redraw", draw);
addEventListener("answer", drawSoon);
addEventListener("hashchange", navigate);
addEventListener("keydown", onKey);
addEventListener("focus", () => find(".login") && refresh()); // The user may have logged in elsewhere.
draw();
