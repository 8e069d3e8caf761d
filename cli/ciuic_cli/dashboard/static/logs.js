// The log of a rank: the newest lines from its pod, or a page of the complete log, which also comes from the store.

import { h } from "./dom.js";
import { dateTime, integer, t } from "./format.js";
import { request, requestOnce } from "./requests.js";
import { getOption, state, update } from "./state.js";
import { card, empty, filterInput, pageLink } from "./widgets.js";

let showsAgentLines = true;

const logLink = (rank, page) => pageLink("logs", rank) + (page ? `?page=${page}` : "");

/** Return the requested page of the complete log, or null for the newest lines of a pod. */
const getLogPage = () => getOption("page", state.route.section === "runs" ? "1" : null);

export function loadLog({ section, namespace, name, argument: rank = 0 }) {
  const [path, page] = [[section, namespace, name, "logs", rank], getLogPage()];
  return (page ? requestOnce(...path, page) : request(...path)).catch((error) => ({ error }));
}

/** Call this before the page is rendered and its result afterwards. A log that was at its end then stays there. */
export function rememberLogScroll() {
  const log = document.getElementById("log");
  const isAtEnd = !log || log.scrollHeight - log.scrollTop - log.clientHeight < 30;
  return () => isAtEnd && document.getElementById("log")?.scrollTo(0, Number.MAX_SAFE_INTEGER);
}

function showAgentLines({ target }) {
  showsAgentLines = target.checked;
  update();
}

function renderLines(log, rank) {
  if (!log) return empty(t("loading"), getLogPage() && t("store.slow"));
  if (log.error) return empty(t(`error.${log.error.kind}`), h("p.message", log.error.message));
  if (!log.page && !log.pod) return empty(t("logs.noPod"), t("logs.noPodHelp"), h("a", { href: logLink(rank, 1) }, t("logs.complete")));
  const filter = state.filter.toLowerCase();
  const lines = log.lines.filter((line) => line.notice || ((showsAgentLines || !line.agent) && line.text.toLowerCase().includes(filter)));
  if (!lines.length) return empty(t(log.lines.length ? "noMatch" : "logs.empty"));
  let attempt = null;
  const rows = lines.map((line) => {
    const isBoundary = line.attempt > 0 && line.attempt !== attempt && !line.agent;
    if (isBoundary) attempt = line.attempt;
    return [
      isBoundary && h("div.boundary", `${t("attempt", line)} · ${dateTime(line.time)}`),
      h(line.notice ? "div.alarm" : line.agent ? "div.muted" : "div", line.text || " "),
    ];
  });
  // A new element starts at its first line. The newest lines of a pod are followed instead.
  return h("pre.log", { id: log.page ? `log-page-${log.page}` : "log", tabindex: 0, "aria-label": t("tab.logs") }, rows);
}

function renderPager(log, rank) {
  if (!log?.page || (log.page === 1 && !log.has_more)) return null;
  const link = (page, key) => h("a", { href: logLink(rank, page) }, t(key));
  return h("nav.row.pager", { "aria-label": t("logs.pages") },
    h("span.muted.grow", t("logs.page", { page: integer(log.page) })),
    log.page > 1 && [link(1, "logs.first"), link(log.page - 1, "logs.earlier")],
    log.has_more && [link(log.page + 1, "logs.later"), link("last", "logs.last")],
  );
}

export function renderLogs({ run, log }) {
  const [rank, page] = [state.route.argument ?? 0, getLogPage()];
  const selectRank = ({ target }) => target.value && target.reportValidity() && (location.hash = logLink(target.valueAsNumber, page && 1));
  const source = (target, key) => h("a", { href: logLink(rank, target), "aria-current": Boolean(target) === Boolean(page) && "page" }, t(key));
  const tools = [
    state.route.section === "jobs" && h("div.choices", source(null, "logs.newest"), source(1, "logs.complete")),
    h("label", "Rank", h("input", { id: "rank", type: "number", min: 0, max: run.ranks - 1, value: rank, onchange: selectRank })),
    h("label", h("input", { type: "checkbox", checked: showsAgentLines, onchange: showAgentLines }), t("logs.agent")),
    filterInput(),
  ];
  return card(log?.pod && !state.isLocal ? `${log.pod} · ${log.node}` : t("tab.logs"), tools, renderLines(log, rank), renderPager(log, rank));
}
