// The log of a rank: the newest lines from its pod, or a page of the complete log or of a search in it.
// A page is read once, because that can need the store. Polling adds the pod's new lines to the end of the log.

import { h } from "./dom.js";
import { dateTime, integer, t } from "./format.js";
import { request } from "./requests.js";
import { getOption, state, update } from "./state.js";
import { card, empty, pageLink, prose } from "./widgets.js";

const MAX_SHOWN_LINES = 4000;
const MAX_MARKS = 1000; // A long line can have more matches than a call takes arguments.
const GAP = { notice: true };
const openedBoxes = new WeakSet();
let showsAgentLines = true;
/** What has been read for one route and one job. A new job can take the name of a deleted one. */
let view = {};
const isViewCurrent = () => view.route === state.route && view.uid === state.data.run.uid;

const getRank = () => state.route.argument ?? 0;
const getSearch = () => getOption("search", "");

/** Return the requested page of the complete log, or null for the newest lines of a pod. */
const getPage = () => getOption("page", state.route.section === "runs" || getSearch() ? "1" : null);

function logLink({ rank = getRank(), page = getPage(), search = getSearch(), ...target }) {
  const query = String(new URLSearchParams({ ...(page && { page }), ...(search && { search }), ...target }));
  return pageLink("logs", rank) + (query && `?${query}`);
}

/** Go to another part of the log, or read the current one again. */
function openLog(changes) {
  if (logLink(changes) !== logLink({})) location.hash = logLink(changes);
  else if (!view.isLoading || !getPage()) {
    view = {};
    loadLog();
    update();
  }
}

function appendLines(log, newest) {
  const next = newest.lines.find((line) => !line.agent);
  const isReplaced = (line) => line.unfinished && next && (next.attempt ?? line.attempt) === (line.attempt ?? next.attempt);
  const kept = log.lines.filter((line) => !isReplaced(line));
  const lines = [...kept, ...(newest.has_gap && kept.at(-1) !== GAP ? [GAP] : []), ...newest.lines];
  return { ...log, ...newest, lines: lines.length > MAX_SHOWN_LINES ? [GAP, ...lines.slice(-MAX_SHOWN_LINES)] : lines };
}

/** Start the next read for the current route. Polling does not wait for it, because a search can take minutes. */
export function loadLog() {
  if (state.route.view !== "logs" || !state.data) return;
  if (!isViewCurrent()) {
    view = { route: state.route, uid: state.data.run.uid };
    document.querySelector(".log-search")?.reset();
  }
  const current = view;
  const { route, log, error, isLoading } = current;
  const [page, search] = [getPage(), getSearch()];
  const isFollowed = !page || (log && route.section === "jobs" && !search && !log.has_more && log.stopped_at == null);
  if (isLoading || (!isFollowed && (log || error))) return;
  const path = [route.section, route.namespace, route.name, "logs", getRank()];
  const response = isFollowed
    ? request(...path, { after: JSON.stringify(log?.end ?? null) }).then((newest) => appendLines(log ?? { lines: [] }, newest))
    : request(...path, page, { search });
  current.isLoading = true;
  response
    .then((log) => ({ log, error: null, readAt: Date.now() / 1000 }), (error) => ({ error }))
    .then((result) => {
      Object.assign(current, result, { isLoading: false });
      update();
    });
}

/** A box opens at its row of class `start`, or else at its end or its beginning. */
export const renderLogBox = (id, rows, opensAtEnd) => h("pre.log", { id, tabindex: 0, "aria-label": t("tab.logs"), "data-end": opensAtEnd }, rows);

/** A match can be far from the beginning of its line, so each result of a search scrolls to its own. */
function scrollToStart(box) {
  const center = (parent, mark) => mark && (parent.scrollTop = mark.offsetTop - parent.clientHeight / 2);
  box.scrollTop = box.querySelector(".start")?.offsetTop ?? (box.dataset.end ? box.scrollHeight : 0);
  center(box, box.querySelector(".target mark"));
  for (const result of box.querySelectorAll(".result")) center(result, result.querySelector("mark"));
}

/** Call this before the page is rendered and its result afterwards. A log that was at its end then stays there. */
export function rememberLogScroll() {
  const listBoxes = () => [...document.querySelectorAll("pre.log")];
  const followed = listBoxes().filter((box) => box.id === "log" && box.scrollHeight - box.scrollTop - box.clientHeight < 30);
  return () => {
    for (const box of listBoxes()) {
      if (followed.includes(box)) box.scrollTop = box.scrollHeight;
      if (!openedBoxes.has(box)) scrollToStart(box);
      openedBoxes.add(box);
    }
  };
}

function markMatches(text, search) {
  const pattern = new RegExp(`(${search.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&")})`, "i");
  const parts = text.split(pattern);
  const unmarked = parts.splice(2 * MAX_MARKS).join("");
  return [...parts.map((part, index) => (index % 2 ? h("mark", part) : part)), unmarked];
}

/** A result of a search links to its place in the complete log, where `line` and `mark` of the address point to it. */
function renderLine(line) {
  const [search, mark] = [getSearch(), getOption("mark")];
  const row = line.agent ? "div.muted" : "div";
  if (line.notice) return h("div.alarm", line.text);
  if (search) {
    const href = logLink({ page: line.place[0], search: "", line: line.place[1], mark: search });
    return h(`${row}.result`, h("span.grow", markMatches(line.text, search)), h("a", { href, "aria-label": t("logs.context") }));
  }
  const isTarget = mark && line.place && String(line.place[1]) === getOption("line");
  return isTarget ? h(`${row}.target`, markMatches(line.text, mark)) : h(row, line.text || " ");
}

function renderLines({ log, error }) {
  const [page, search] = [getPage(), getSearch()];
  if (!log) return !error && empty(t(search ? "logs.searching" : "loading"), page && t("store.slow"));
  if (!page && !log.pod && !log.lines.length) return empty(t("logs.noPod"), t("logs.noPodHelp"), h("a", { href: logLink({ page: 1 }) }, t("logs.complete")));
  const lines = log.lines.filter((line) => line.notice || showsAgentLines || !line.agent);
  const absence = !lines.some((line) => !line.notice) && t(lines.length < log.lines.length ? "logs.onlyAgent" : search ? "logs.noMatch" : "logs.empty");
  if (!lines.length) return empty(absence);
  let attempt = null;
  const rows = lines.map((line) => {
    if (line === GAP) return h("div.alarm", t("logs.gap"), h("button", { onclick: () => openLog({ page: page ?? "last" }) }, t(page ? "logs.readAgain" : "logs.complete")));
    const isBoundary = line.attempt > 0 && line.attempt !== attempt && (!line.agent || search !== "");
    if (isBoundary) attempt = line.attempt;
    return [
      isBoundary && h("div.boundary", `${t("attempt", line)} · ${dateTime(line.time)}`),
      renderLine(line),
    ];
  });
  return [renderLogBox("log", rows, !page || page === "last"), absence && empty(absence)];
}

/** Say what is shown, and what could not be read. */
function renderNotes({ log, error, readAt }) {
  const banner = (tone, title, ...details) => h(`div.banner.${tone}`, { role: "alert" }, h("div", h("strong", title), details));
  const explain = (message) => [h("p.message", prose(message)), getPage() && h("p", h("button", { onclick: () => openLog({}) }, t("logs.readAgain")))];
  const search = getSearch();
  return h("div.log-notes",
    error && banner("bad", t(`error.${error.kind}`), explain(error.message)),
    log?.problem && banner("warn", t("logs.unreadable"), explain(log.problem)),
    log?.stopped_at != null && banner("warn", t("logs.stopped", { time: dateTime(log.stopped_at) }), h("p", prose(t("logs.stoppedHelp")))),
    log && search && h("p.muted.message", t("logs.searched", { search, time: dateTime(readAt) })),
    log?.pod && !getPage() && h("p.muted", t("logs.onlyNewest")),
  );
}

function renderPager({ log }) {
  if (!log?.page || (log.page === 1 && !log.has_more)) return null;
  const link = (page, key) => h("a", { href: logLink({ page }) }, t(key));
  return h("nav.row.pager", { "aria-label": t("logs.pages") },
    h("span.muted.grow", t("logs.page", { page: integer(log.page) })),
    log.page > 1 && [link(1, "logs.first"), link(log.page - 1, "logs.earlier")],
    log.has_more && [link(log.page + 1, "logs.later"), link("last", "logs.last")],
  );
}

function renderTools(run) {
  const [page, search] = [getPage(), getSearch()];
  const source = (target, key) => h("a", { href: logLink({ page: target }), "aria-current": Boolean(target) === Boolean(page) && "page" }, t(key));
  const selectRank = ({ target }) => target.value && target.reportValidity() && openLog({ rank: target.valueAsNumber, page: page && 1 });
  const toggleAgentLines = ({ target }) => {
    showsAgentLines = target.checked;
    update();
  };
  const submit = (event) => {
    event.preventDefault();
    const text = event.target.elements.filter.value;
    openLog({ page: text || page ? 1 : null, search: text });
  };
  const sources = search
    ? h("a", { href: logLink({ page: 1, search: "" }) }, t("logs.clear"))
    : state.route.section === "jobs" && h("div.choices", source(null, "logs.newest"), source(1, "logs.complete"));
  return [
    h("span", sources),
    h("label", "Rank", h("input", { id: "rank", type: "number", min: 0, max: run.ranks - 1, value: getRank(), onchange: selectRank })),
    h("label", h("input", { type: "checkbox", checked: showsAgentLines, onchange: toggleAgentLines }), t("logs.agent")),
    h("form.log-search", { role: "search", onsubmit: submit },
      h("input", { id: "filter", type: "search", maxlength: 500, "aria-label": t("logs.searchAll"), placeholder: `${t("logs.searchAll")} ( / )`, value: search }),
      h("button", t("logs.search")),
    ),
  ];
}

export function renderLogs({ run }) {
  const shown = isViewCurrent() ? view : {};
  const title = shown.log?.pod && !getPage() && !state.isLocal ? `${shown.log.pod} · ${shown.log.node}` : t("tab.logs");
  return card(title, renderTools(run), renderNotes(shown), renderLines(shown), renderPager(shown));
}
