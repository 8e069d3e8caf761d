// The job page: current problems first, then key figures and the tabs. A deleted job has only what its store kept.

import { renderCharts } from "./charts.js";
import { h } from "./dom.js";
import { MISSING, age, ago, dateTime, duration, explain, integer, isFromLog, lossText, number, percent, t, toSeconds } from "./format.js";
import { renderLogs } from "./logs.js";
import { renderRanks } from "./ranks.js";
import { state } from "./state.js";
import {
  OUTCOME_TONES, card, command, empty, formatLocation, formatRemedy, formatRetry, isActive, isStalled, jobLink, jobTone, listWarnings, pill, progressBar,
  formatResume, formatStep, pageLink, prose, recordsNotice, renderAwaitedJobs, renderRunFacts, stackedBar, stat, statePill, suggestion, sum, table,
} from "./widgets.js";

// The color of each cause. A stall keeps its color when it ends.
const LOST_TIME_COLORS = { startup: 0, detection: 1, replacement: 2, backoff: 7, restart: 3, repeated: 4, other: 5, stalls: 6, ongoing: 6 };
const LIST_NODE_SIZES = "kubectl get nodes -o custom-columns=NAME:.metadata.name,SIZE:.status.allocatable";

function renderBanner(tone, problem, step, link) {
  const [location, remedy] = [formatLocation(problem), formatRemedy(problem)];
  return h(`div.banner.${tone}`,
    h("div.grow",
      h("div", h("strong", problem.reason), " ", prose(problem.cause)),
      h("p.message", prose([location, explain(problem.reason)].filter(Boolean).join(" · "))),
      remedy && h("p", prose(remedy)),
      suggestion(step),
    ),
    link,
  );
}

/** Nothing checks the cause while a job has no pods, so the user may have removed it already. */
function renderPastProblem(job, step) {
  const remedy = formatRemedy(job.problem);
  return h(`div.banner.${jobTone(job)}`, h("div.grow",
    h("div", h("strong", job.reason), " ", prose(formatRetry(job))),
    h("p.message", t("lastTry"), prose(job.problem.cause)),
    remedy && h("p", t("ifUnsolved"), prose(remedy)),
    job.retry_time && step && [h("p", t("tryNow")), suggestion(step)],
  ));
}

function renderRequests(requests) {
  const format = (amounts) => Object.entries(amounts).map((pair) => pair.join(" ")).join(", ");
  return h("div.banner.neutral", { id: "requests" }, h("div.grow",
    Object.entries(requests).map(([name, amounts]) => h("div", t("requests", { name }), h("code", format(amounts)))),
    h("p", t("requests.nodes")),
    command(LIST_NODE_SIZES),
  ));
}

const renderDownload = (download) => download && h("div.banner.neutral", { id: "download" }, h("div.grow", t(`download.${download.kind}`), suggestion(download)));

function renderProblems({ job, next, incidents, requests }) {
  const open = incidents.findLast(({ outcome }) => ["stalled", "recovering", "fatal"].includes(outcome));
  const label = open && (open.rank == null ? t(isStalled(job) ? "viewStacks" : "viewFailure") : t("inspectRank", { rank: open.rank }));
  const link = open && h("a.action", { href: jobLink(job, "failures", open.attempt) }, label);
  const isRoutine = job.state === "Complete" || (job.state === "Running" && !isStalled(job));
  const awaited = renderAwaitedJobs(job);
  return h("div.page",
    !isRoutine && (job.is_problem_past
      ? renderPastProblem(job, next[job.reason])
      : renderBanner(jobTone(job), job.problem ?? { reason: job.reason, cause: job.message }, !(open && isActive(job)) && next[job.reason], link)),
    requests && renderRequests(requests),
    awaited && h("div.banner.neutral", { id: "awaited" }, awaited),
    listWarnings(job).map((warning) => renderBanner("warn", warning, next[warning.reason])),
  );
}

function renderStats({ job, history }) {
  const committed = job.last_committed;
  const stepRate = job.state === "Running" && !isStalled(job) ? history?.samples?.at(-1)?.steps_per_second : null;
  const total = job.total_steps && h("span.unit", ` / ${integer(job.total_steps)}`);
  const eta = job.eta_seconds != null && t("remaining", { time: duration(job.eta_seconds) });
  const stage = job.stage != null && h("div", t("inStage", { stage: job.stage, step: integer(job.stage_step) }));
  const atRisk = job.unsaved_steps != null && h("div", t("stepsAtRisk", { count: integer(job.unsaved_steps) }));
  const stepTime = stepRate > 0 && t("perStep", { time: duration(1 / stepRate) });
  const lostSteps = (job.capabilities.has_managed_loop ? job.restarts.total : job.lost_steps) > 0 && h("div", t("stepsLost", { count: integer(job.lost_steps) }));
  const towardLimit = job.restarts_toward_limit && h("div", t("sinceProgress", { count: job.restarts_toward_limit }));
  const renumbered = committed?.script_step != null && h("div", t("asCheckpoint", { step: integer(committed.step) }));
  const otherAttempts = job.attempt > job.restarts.total + 1 && h("div", t("otherAttempts"));
  const source = (figure) => isFromLog(job, figure) && h("div", t("fromLog"));
  return h("dl.stats.card",
    stat(t("step"), [formatStep(job), total], [total && progressBar(job), eta, stage, job.step > 0 && source("step")]),
    stat(t("loss"), lossText(job), [source("loss"), job.eval_loss && `${t("evalLoss")} ${job.eval_loss}`]),
    job.tokens_per_second == null && stepRate
      ? stat(t("throughput"), [number(stepRate), h("span.unit", ` ${t("stepsPerSecond")}`)], stepTime)
      : stat(t("throughput"), [number(job.tokens_per_second), job.tokens_per_second != null && h("span.unit", " tokens/s")], stepTime),
    stat(h("abbr", { title: t("ettr.help") }, t("ettr")), percent(job.ettr), job.ettr_last_hour && t("lastHour", { value: percent(job.ettr_last_hour) })),
    stat(t("restarts"), integer(job.restarts.total), [towardLimit, lostSteps, otherAttempts]),
    stat(t("storedCheckpoint"), committed ? t(job.counts_saves ? "saveNumber" : "atStep", { step: integer(committed.script_step ?? committed.step) }) : MISSING, [committed?.at && ago(committed.at), renumbered, atRisk]),
  );
}

/** A cause exists only in English, so other languages also get the explanation of its reason. */
function renderCause(reason, cause) {
  return [state.language !== "en" && h("div.message", prose(explain(reason))), h("div.clamp", { title: cause }, prose(cause))];
}

/** A stall that a later incident of its attempt has replaced has no page, because its stack traces are not kept. */
function renderEarlierStall({ time, cause }, incident) {
  return h("li", h("a",
    h("div.grow", h("b", "NoProgress"), renderCause("NoProgress", cause), h("div.small.muted", `${dateTime(time)} · ${t("attempt", incident)}`)),
    pill("neutral", t("stallEnded")),
  ));
}

function renderIncidents({ job, incidents }) {
  const rows = incidents.toReversed().flatMap((incident) => {
    const outcome = incident.outcome === "recovered"
      ? t("recoveredIn", { time: duration(sum(Object.values(incident.stages))) })
      : t(`outcome.${incident.outcome}`);
    const row = h("li", h("a", { href: jobLink(job, "failures", incident.attempt) },
      h("div.grow", h("strong", incident.reason), " ", formatLocation(incident), renderCause(incident.reason, incident.cause), h("div.small.muted", `${dateTime(incident.time)} · ${t("attempt", incident)}`)),
      pill(OUTCOME_TONES[incident.outcome], outcome),
    ));
    return [row, ...incident.earlier_stalls.toReversed().map((stall) => renderEarlierStall(stall, incident))];
  });
  return card(t("failures"), rows.length > 0 && h("span.muted", String(rows.length)), rows.length ? h("ul.incidents", rows) : empty(t("noFailures")));
}

function explainMissingTime(job) {
  if (isFromLog(job, "step")) return [t("lostTime.unmeasured"), t("lostTime.fromLog")];
  return [t(["Complete", "Failed"].includes(job.state) ? "lostTime.unmeasured" : "lostTime.empty")];
}

function renderLostTime({ job, time }) {
  if (!time) return card(t("lostTime"), null, empty(...explainMissingTime(job)));
  const parts = Object.entries(LOST_TIME_COLORS).map(([cause, color]) => [color, t(`lost.${cause}`), time[cause]]).filter(([, , seconds]) => seconds >= 0.05);
  const lost = sum(parts.map(([, , seconds]) => seconds));
  const total = h("span.muted", t("lostOf", { lost: duration(lost), total: duration(lost + time.productive) }));
  return card(t("lostTime"), total, stackedBar(parts));
}

function renderOverview(data) {
  return h("div.columns",
    h("div.page", renderCharts(data)),
    h("div.page", renderRanks(data), renderIncidents(data), renderLostTime(data)),
  );
}

function renderPreflight({ preflight }) {
  if (!preflight) return h("div.card", empty(t("preflight.pending"), t("preflight.pendingHelp")));
  const section = (key, entries, columns) => entries?.length > 0 && card(t(`preflight.${key}`), null,
    table(Object.keys(columns).map((column) => t(`column.${column}`)), entries.map((entry) => Object.values(columns).map((field) => entry[field]))),
  );
  const findings = (preflight.findings ?? []).map((finding) =>
    h(`div.banner.${finding.severity === "Error" ? "bad" : "warn"}`, h("div", h("strong", finding.code), h("p.message", prose(finding.message)), h("p", prose(finding.remedy)))),
  );
  const passed = Boolean(preflight.passedPodsHash);
  return [
    findings.length ? findings : h(`div.banner.${passed ? "good" : "info"}`, h("strong", t(passed ? "preflight.passed" : "preflight.pending"))),
    section("interfaces", preflight.interfaces, { name: "name", address: "address", speed: "megabitsPerSecond", reason: "reason" }),
    section("facts", preflight.facts, { name: "name", value: "value", pods: "pods", outliers: "outliers" }),
    section("variables", preflight.variables, { name: "name", value: "value", reason: "reason" }),
  ];
}

const TABS = { overview: renderOverview, logs: renderLogs, preflight: renderPreflight };

export function renderJob(data) {
  const { job } = data;
  const view = Object.hasOwn(TABS, state.route.view) ? state.route.view : "overview";
  const runtime = job.started && (job.completion_time ? toSeconds(job.completion_time) - toSeconds(job.started) : age(job.started));
  const facts = [
    job.model,
    job.settings,
    job.data.join(", "),
    t("shape", { count: job.nodes, ranks: t("rankCount", { count: integer(job.nodes * job.ranks_per_node) }) }),
    job.attempt > 0 && t("attempt", job),
    job.resume?.attempt === job.attempt && formatResume(job.resume),
    job.started && t(job.completion_time ? "took" : "startedAgo", { time: duration(runtime) }),
    !job.watchdog && t("watchdogOff"),
  ];
  const findings = data.preflight?.findings?.length;
  const tabs = Object.keys(TABS).map((tab) =>
    h("a", { href: jobLink(job, tab), "aria-current": tab === view && "page" }, t(`tab.${tab}`), tab === "preflight" && findings > 0 && ` (${findings})`),
  );
  return [
    h("div.heading", h("h1", job.name), statePill(job), h("span.muted.grow", facts.filter(Boolean).join(" · ")), h("nav.choices", { "aria-label": t("views") }, tabs)),
    renderRunFacts(data.run, job.results_uri),
    h("div.page", recordsNotice(data.records_error)),
    renderProblems(data),
    view === "overview" && renderDownload(data.download),
    view === "overview" && renderStats(data),
    TABS[view](data),
  ];
}

export function renderArchivedRun(data) {
  const { run } = data;
  const view = state.route.view === "logs" ? "logs" : "overview";
  const tabs = ["overview", "logs"].map((tab) => h("a", { href: pageLink(tab), "aria-current": tab === view && "page" }, t(`tab.${tab}`)));
  const facts = [run.attempt > 0 && t("attempt", run), t("archive.lastSeen", { time: dateTime(run.updated) })];
  return [
    h("div.heading", h("h1", run.name), statePill(run), h("span.muted.grow", facts.filter(Boolean).join(" · ")), h("nav.choices", { "aria-label": t("views") }, tabs)),
    renderRunFacts(run),
    h(`div.banner.${run.state === "Failed" ? "bad" : "neutral"}`, h("div.grow",
      run.state === "Failed" && h("div.message", h("strong", run.reason), " ", prose(run.message)),
      run.state === "Failed" && state.language !== "en" && h("div.message", prose(explain(run.reason))),
      h("div.message", t("archive.source", { uri: data.uri }), !run.state && ` ${t("archive.unknown")}`),
    )),
    view === "logs" ? renderLogs(data) : [renderDownload(data.download), renderCharts(data)],
  ];
}
