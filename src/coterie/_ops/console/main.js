// The frame around the views, and the events that draw the page.

import { dialog } from "./dialog.js";
import { find, h, patch } from "./dom.js";
import { diagnosis, isUrgent, viewOf } from "./findings.js";
import { moment } from "./format.js";
import { isDark, onKey, openHelp, openPalette, toggleFreeze, toggleTheme } from "./keys.js";
import { live, refresh, trackQueries, updates } from "./live.js";
import { loadPages } from "./pages.js";
import { leavePlace } from "./places.js";
import { pauseBanner } from "./queues.js";
import { address, currentView, param } from "./route.js";
import { startButton } from "./run_forms.js";
import { about, hasRuns, loginPage } from "./session.js";
import { firstView, menu, views } from "./views.js";
import { button, emptyPage, icon, link, loaded, tag } from "./widgets.js";

const TIME_ZONE = Intl.DateTimeFormat().resolvedOptions().timeZone;

/** What tells one page from another. The scroll position and the focus belong to it. */
const pageKey = () => `${currentView()} ${param("run")} ${param("after")}`;
let shownPage = pageKey();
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
  if (!currentView()) {
    history.replaceState(history.state, "", address(firstView()));
    shownPage = pageKey();
  }
  const view = views().find(({ name }) => name === currentView());
  const urgent = diagnosis().data?.findings.filter(isUrgent).map(viewOf) ?? [];
  const title = param("run") || (view?.title ?? "Not found");
  document.title = `${urgent.length ? `(${urgent.length}) ` : ""}${title} · ${data.app} · Coterie`;
  const lost = `${data.node}, which serves this page, is not responding. What you see is from ${moment(data.time)}. Reconnecting…`;
  return [
    topBar(urgent, !!error),
    h(
      "main",
      { key: "views", tabindex: -1, class: !error && !updates.frozen && "live" },
      error && h("p.banner", { role: "alert" }, lost),
      pauseBanner(),
      h("div.view", { key: `${currentView()} ${param("run")}` }, content(view)),
    ),
    bottomLine(),
    dialog(),
  ];
}

/** @param {ReturnType<typeof views>[number] | undefined} view */
function content(view) {
  try {
    return view?.draw() ?? emptyPage("There is no such page", link("#", "Go to the first page"));
  } catch (error) {
    reportError(error);
    return emptyPage("This page cannot be displayed", `If Coterie was upgraded, reload it. ${error}`);
  }
}

/** @param {string[]} urgent The view of each urgent finding. @param {boolean} isOffline */
function topBar(urgent, isOffline) {
  /** @param {string} name @param {string} label @param {() => void} onclick */
  const iconButton = (name, label, onclick) =>
    button(icon(name), onclick, { key: label, class: "quiet", "aria-label": label, title: label });
  const [state, word] = isOffline
    ? ["failed", "Offline"]
    : updates.frozen
      ? ["paused", "Frozen"]
      : ["live", "Live"];
  return h(
    "header.top",
    {},
    button("Skip to the content", () => find("main")?.focus(), { class: "skip" }),
    h("div.brand", {}, icon("logo"), h("b", {}, "Coterie"), tag(about().app)),
    navigation(urgent),
    h(
      "div.tools",
      {},
      button([icon(state), word], toggleFreeze, { class: "quiet", title: "Freeze or resume updates" }),
      iconButton("search", "Find (Ctrl K)", openPalette),
      iconButton("theme", isDark() ? "Light theme" : "Dark theme", toggleTheme),
      hasRuns() && startButton(),
    ),
  );
}

/** @param {string[]} urgent */
function navigation(urgent) {
  const links = menu().map(({ name, title }) => {
    const n = urgent.filter((view) => name === "health" || view === name).length;
    return h(
      "a",
      { href: address(name), "aria-current": name === currentView() ? "page" : null },
      title,
      n > 0 && h("b.count", {}, n, h("span.unseen", {}, n === 1 ? " problem" : " problems")),
    );
  });
  return h("nav", { "aria-label": "Views" }, links);
}

function bottomLine() {
  const { node, version, principal, may_act, time } = about();
  const items = [
    principal && link("../login", principal),
    !may_act && "Read-only access",
    `${updates.frozen ? "Frozen at" : "Updated"} ${moment(time)} (${TIME_ZONE})`,
    `Served by ${node}`,
    `Coterie ${version}`,
  ];
  return h(
    "footer.bottom",
    {},
    items.map((item) => item && h("span", {}, item)),
    button("Keys", openHelp, { class: "quiet" }),
  );
}

function draw() {
  const focused = document.activeElement;
  trackQueries(() => patch(/** @type {HTMLElement} */ (find("#page")), page()));
  if (!focused?.isConnected) find("main")?.focus({ preventScroll: true });
  /** @type {HTMLDialogElement | null} */ (find("dialog:not([open])"))?.showModal();
  dispatchEvent(new Event("drawn"));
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
  const isReturning = leavePlace();
  draw();
  const isNewPage = shownPage !== pageKey();
  shownPage = pageKey();
  if (isReturning) return;
  if (isNewPage) {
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
