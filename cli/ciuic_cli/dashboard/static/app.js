// Routes, polls the local server and renders the frame around each page.

import { syncCharts } from "./charts.js";
import { loadComparison, renderComparison } from "./compare.js";
import { h, patchChildren, rememberFocusedRow } from "./dom.js";
import { renderFailure } from "./failure.js";
import { dateTime, t } from "./format.js";
import { renderArchivedRun, renderJob } from "./job.js";
import { renderList } from "./list.js";
import { loadLog, rememberLogScroll } from "./logs.js";
import { forgetStoreResponses, request, requestOnce, requestSection } from "./requests.js";
import { PAGE_DEFAULTS, state, update } from "./state.js";
import { command, empty, pageLink, prose } from "./widgets.js";

const POLL_MILLISECONDS = 3000;
const LIST_POLL_MILLISECONDS = 5000;
const TRANSIENT_ERRORS = ["cluster", "server"];
const root = document.getElementById("app");
let timer;

/** Move the token from the address to the storage of this origin, so that copying the address does not share it. */
function takeToken() {
  const [path, token] = location.hash.split("?token=");
  if (!token) return;
  localStorage.setItem("token", token);
  history.replaceState(null, "", path);
}

/** The section `jobs` has the jobs in the cluster, and `runs` the deleted ones, which are read from the store. */
function parseRoute() {
  const [, section, namespace, name, view = "overview", argument] = location.hash.split("?")[0].split("/");
  if (section === "compare") return { section, view: "compare" };
  if (section !== "jobs" && section !== "runs") return { section: "jobs", view: "list" };
  return name ? { section, view, namespace, name, argument } : { section, view: "list", namespace };
}

async function load({ section, view, namespace, name, argument }) {
  if (!state.defaultNamespace) ({ namespace: state.defaultNamespace, is_local: state.isLocal } = await request("session"));
  if (view === "compare") return loadComparison();
  if (view === "list") {
    const selected = namespace || state.defaultNamespace;
    if (selected === "*") return request("jobs");
    const [jobs, archive] = await Promise.all([request("jobs", selected), section === "runs" && requestOnce("runs", selected).catch((error) => ({ error }))]);
    return { ...jobs, archive };
  }
  const get = (...parts) => requestSection(section, namespace, name, ...parts);
  if (view === "failures") return get("failures", argument);
  const [data, history] = await Promise.all([get(), view === "overview" && get("history")]);
  return { ...data, history };
}

async function poll() {
  clearTimeout(timer);
  const route = state.route;
  const result = await Promise.all([load(route), request("operator")]).then(
    ([data, operator]) => ({ data, operator, error: null, updatedAt: Date.now() / 1000 }),
    // The last data stays visible during an outage, but not after access is lost.
    (error) => ({ error, data: TRANSIENT_ERRORS.includes(error.kind) ? state.data : null }),
  );
  if (route !== state.route) return;
  clearTimeout(timer);
  if (!document.hidden) timer = setTimeout(poll, route.view === "list" ? LIST_POLL_MILLISECONDS : POLL_MILLISECONDS);
  update(result);
  loadLog();
}

function navigate() {
  takeToken();
  const [previous, route] = [state.route, parseRoute()];
  const isTab = ({ name, view }) => name && view !== "failures";
  const isSameJob = previous && isTab(previous) && isTab(route) && ["section", "namespace", "name"].every((key) => previous[key] === route[key]);
  const isSameList = previous?.view === "list" && route.view === "list" && previous.section !== route.section;
  forgetStoreResponses();
  // Switching tabs keeps the job's header on the screen and the focus on the tab.
  update({ ...PAGE_DEFAULTS, route, data: (isSameJob || isSameList) && state.data ? { ...state.data, archive: null } : null });
  if (previous && !isSameJob && !isSameList) {
    scrollTo(0, 0);
    root.querySelector("main").focus({ preventScroll: true });
  }
  poll();
}

function setPreference(name, value) {
  localStorage.setItem(name, value);
  update({ [name]: value });
}

function renderLiveness() {
  const show = (tone, text) => h(`span.live.${tone}`, { role: "status" }, text);
  const liveness = state.operator?.liveness;
  if (state.error || liveness === "notRunning") return show("bad", t("offline"));
  return liveness === "alive" ? show("good", t("live")) : show("warn", t("unknown"));
}

function renderOperatorBanner() {
  const { liveness = "alive", evidence } = state.operator ?? {};
  if (state.error || liveness === "alive") return null;
  return h(`div.banner.${liveness === "unknown" ? "warn" : "bad"}`, { role: "alert" },
    h("div", h("strong", t(`operator.${liveness}`)), `(${evidence})`, h("p", t(`operator.${liveness}.help`))),
  );
}

function renderHeader() {
  const { section, view, namespace, name, argument } = state.route;
  const crumbs = name && [
    h("a", { href: `#/${section}/${namespace}` }, state.isLocal ? t("jobs") : namespace),
    h("a", { href: pageLink() }, state.data?.run?.name ?? name),
    view === "failures" && h("span", t("attempt", { attempt: argument })),
  ];
  const [language, theme] = [state.language === "zh" ? "en" : "zh", state.theme === "dark" ? "light" : "dark"];
  return h("header.top",
    h("a.brand", { href: "#/" }, h("img", { src: "/static/icon.svg", alt: "" }), "DeepSeekJob"),
    h("nav.crumbs", { "aria-label": t("breadcrumbs") }, crumbs),
    renderLiveness(),
    h("button", { id: "language", lang: language, onclick: () => setPreference("language", language) }, language === "zh" ? "中文" : "English"),
    h("button", { id: "theme", onclick: () => setPreference("theme", theme) }, t(`theme.${theme}`)),
  );
}

function renderError({ kind = "server", message }) {
  const { section, namespace, name } = state.route;
  const needsLaunch = ["token", "noToken", "server"].includes(kind);
  const details = needsLaunch ? command(`${state.isLocal ? "deepseekjob" : "kubectl deepseek"} dashboard`) : h("p.message", prose(message));
  const mayBeDeleted = kind === "notFound" && section === "jobs" && name;
  const archive = mayBeDeleted && h("a", { href: `#/runs/${namespace}?filter=${name}` }, t("archive.find"));
  return h("div.card", { role: "alert" }, empty(t(`error.${kind}`), t(`error.${kind}.help`), details, archive));
}

function renderPage() {
  const { data, error, route } = state;
  const placeholder = !data && (error ? renderError(error) : h("div.card", empty(t("loading"), route.section === "runs" && t("store.slow"))));
  if (route.view === "list" && state.defaultNamespace) return renderList(data, placeholder);
  if (placeholder) return placeholder;
  if (route.view === "compare") return renderComparison(data);
  if (route.section === "runs") return renderArchivedRun(data);
  return route.view === "failures" ? renderFailure(data) : renderJob(data);
}

function render() {
  document.documentElement.lang = state.language === "zh" ? "zh-CN" : "en";
  document.documentElement.dataset.theme = state.theme;
  document.title = [state.data?.run?.name ?? state.route.name, "DeepSeekJob"].filter(Boolean).join(" · ");
  const outage = state.data && state.error && h("div.banner.bad", { role: "alert" },
    h("div", h("strong", t(`error.${state.error.kind}`)), h("p", t("stale", { time: dateTime(state.updatedAt) }))),
  );
  const restoreLogScroll = rememberLogScroll();
  const restoreFocus = rememberFocusedRow(root);
  const main = h("main", { tabindex: -1 }, h("div.page", outage || renderOperatorBanner()), h("div.page", renderPage()));
  patchChildren(root, h("div", renderHeader(), main));
  restoreLogScroll();
  restoreFocus();
  syncCharts();
}

addEventListener("statechange", render);
addEventListener("hashchange", navigate);
addEventListener("resize", syncCharts);
addEventListener("keydown", (event) => {
  const filter = root.querySelector("#filter");
  if (event.key !== "/" || !filter || event.target.matches("input")) return;
  event.preventDefault();
  filter.focus();
});
document.addEventListener("visibilitychange", () => document.hidden || poll());
state.reasons = await (await fetch("/static/reasons.json")).json();
navigate();
