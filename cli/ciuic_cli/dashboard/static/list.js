// The list of jobs. Those that need attention come first.

import { h } from "./dom.js";
import { MISSING, age, ago, dateTime, duration, explain, integer, percent, t, toSeconds } from "./format.js";
import { state, update } from "./state.js";
import {
  MAX_COMPARED, command, empty, filterInput, formatDevices, formatLocation, formatStep, isStalled, jobLink, listWarnings, pill, progressBar,
  statePill, table,
} from "./widgets.js";

const ORDER = ["attention", "running", "waiting", "finished"];
const RECENT_SECONDS = 24 * 3600;
const MAX_ROWS = 200;

function classify(job) {
  if (job.state === "Failed") return Date.now() / 1000 - toSeconds(job.completion_time ?? job.state_since) < RECENT_SECONDS ? "attention" : "finished";
  if (job.state === "Complete") return "finished";
  if (isStalled(job) || job.state === "Restarting" || listWarnings(job).length) return "attention";
  return job.state === "Running" ? "running" : "waiting";
}

const priority = (job) => 2 * ORDER.indexOf(classify(job)) + (isStalled(job) || job.state === "Failed" ? 0 : 1);

function renderStatus(job) {
  const isRoutine = job.state === "Complete" || (job.state === "Running" && !isStalled(job));
  const failure = job.last_failure;
  const failureLink = failure && h("a", { href: jobLink(job, "failures", failure.attempt) },
    [failure.reason, formatLocation(failure), ago(failure.at)].filter(Boolean).join(" · "),
  );
  return h("div.status",
    !isRoutine && h("div.clamp", { title: job.message }, job.problem?.cause ?? job.message, state.language === "zh" && ` ${explain(job.reason)}`),
    !isRoutine && job.reason && h("strong.small", job.reason),
    listWarnings(job).map((warning) => h("span", { title: warning.cause }, pill("warn", [warning.reason, formatLocation(warning)].filter(Boolean).join(" · ")))),
    isStalled(job) ? h("div", h("a", { href: jobLink(job, "failures", job.attempt) }, t("viewStacks"))) : failureLink && h("div.small", failureLink),
  );
}

/** The first cell of a row. `path` leads to the run's page, and identifies it in a comparison. */
function renderName(run, path, showNamespace) {
  const checked = state.compared.includes(path);
  const onchange = () => update({ compared: checked ? state.compared.filter((other) => other !== path) : [...state.compared, path] });
  const disabled = !checked && state.compared.length >= MAX_COMPARED;
  const command = run.command.join(" ");
  return h("div.selectable",
    h("input", { type: "checkbox", checked, disabled, onchange, "aria-label": t("compare.select", run) }),
    h("div",
      h("a.name", { href: `#/${path}` }, run.name),
      h("div.small.muted.nowrap", [showNamespace && run.namespace, formatDevices(run)].filter(Boolean).join(" · ")),
      command && h("code.ellipsis.muted", { title: [command, run.image].filter(Boolean).join("\n") }, command),
    ),
  );
}

function renderOrigin({ owner, created }) {
  const text = created == null ? MISSING : duration(age(created));
  return [h("span.figure", { title: dateTime(created) }, text), owner && h("div.small.muted.ellipsis.owner", { title: owner }, owner.replace(/^system:serviceaccount:/, ""))];
}

function renderRow(job, showNamespace) {
  const eta = job.eta_seconds != null && h("span.small.muted", t("remaining", { time: duration(job.eta_seconds) }));
  return [
    renderName(job.run, `jobs/${job.namespace}/${job.name}`, showNamespace),
    statePill(job),
    h("div.progress", h("span.figure", formatStep(job), job.total_steps && h("span.muted", ` / ${integer(job.total_steps)}`)), job.total_steps && progressBar(job), eta),
    ...[job.loss ?? MISSING, percent(job.ettr), integer(job.restarts.total)].map((text) => h("span.figure", text)),
    renderOrigin(job.run),
    renderStatus(job),
  ];
}

function matchesFilter(run) {
  const text = `${run.namespace}/${run.name} ${run.state} ${run.reason} ${run.owner ?? ""} ${run.command.join(" ")}`;
  return text.toLowerCase().includes(state.filter.toLowerCase());
}

function renderTable(keys, entries, renderEntry) {
  if (!entries.length) return empty(t("noMatch"));
  return [
    table(keys.map((key) => t(key)), entries.slice(0, MAX_ROWS).map(renderEntry)),
    entries.length > MAX_ROWS && h("p.footnote", t("list.more", { count: entries.length - MAX_ROWS })),
  ];
}

function renderJobs(jobs, namespace) {
  if (!jobs.length) {
    const title = namespace === "*" ? t("list.emptyAll") : t("list.empty", { namespace });
    return empty(title, t("list.emptyHelp"), command(`${state.isLocal ? "deepseekjob" : "kubectl deepseek"} run -- python train.py`));
  }
  const shown = jobs.filter((job) => matchesFilter(job.run)).sort((a, b) => priority(a) - priority(b) || a.name.localeCompare(b.name));
  const keys = ["job", "state", "progress", "loss", "ettr", "restarts", "ageAndOwner", "details"];
  return renderTable(keys, shown, (job) => renderRow(job, namespace === "*"));
}

function renderDeletedJobs(archive, namespace) {
  if (!archive) return empty(t("loading"), t("store.slow"));
  if (archive.error) return empty(t(`error.${archive.error.kind}`), h("p.message", archive.error.message));
  if (!archive.uri) return empty(t("archive.noStore"), t("archive.noStoreHelp"), command(`kubectl deepseek dashboard -n ${namespace} --store s3://BUCKET/PREFIX`));
  if (!archive.runs.length) return empty(t("archive.empty", archive));
  return renderTable(["job", "state", "step", "ageAndOwner", "details"], archive.runs.filter(matchesFilter), (run) => [
    renderName(run, `runs/${namespace}/${run.id}`),
    statePill(run),
    h("span.figure", integer(run.step)),
    renderOrigin(run),
    h("div.status", run.state === "Failed" && h("div.clamp", { title: run.message }, run.message), h("span.small.muted", t("archive.lastSeen", { time: dateTime(run.updated) }))),
  ]);
}

/** The store is read only on request, because that can start a pod. */
function renderArchive(data, namespace) {
  const isShown = state.route.section === "runs";
  const toggle = h("a", { id: "deleted", href: `#/${isShown ? "jobs" : "runs"}/${namespace}` }, t(isShown ? "archive.hide" : "archive.show"));
  return [h("div.heading", isShown && h("h2", t("archive.title")), toggle), isShown && h("div.card.flush.runs", renderDeletedJobs(data.archive, namespace))];
}

export function renderList(data, placeholder) {
  const namespace = state.route.namespace || state.defaultNamespace;
  const open = (name) => (location.hash = `#/jobs/${encodeURIComponent(name.trim() || "*")}`);
  const compare = () => (location.hash = `#/compare?runs=${state.compared.join(",")}`);
  const counts = ORDER.map((group) => [group, data?.jobs.filter((job) => classify(job) === group).length]);
  const tones = { attention: "bad", running: "good", waiting: "info", finished: "neutral" };
  return [
    h("div.heading",
      h("h1", t("jobs")),
      h("div.tools.grow", counts.map(([group, count]) => count > 0 && pill(tones[group], t(`list.${group}`, { count })))),
      !state.isLocal && h("label", t("namespace"), h("input", { id: "namespace", value: namespace === "*" ? "" : namespace, placeholder: t("allNamespaces"), onchange: (event) => open(event.target.value) })),
      h("button", { id: "compare", disabled: !state.compared.length, title: t("compare.help"), onclick: compare }, t("compare"), state.compared.length > 0 && ` (${state.compared.length})`),
      filterInput(),
    ),
    placeholder || h("div.card.flush.runs", renderJobs(data.jobs, namespace)),
    data && namespace !== "*" && renderArchive(data, namespace),
  ];
}
