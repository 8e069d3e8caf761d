// The list of jobs, in the server's order. The filters and the selection are in the address, so that Back keeps them.

import { h, readText } from "./dom.js";
import { MISSING, age, ago, dateTime, duration, explain, integer, lossText, percent, stepText, t } from "./format.js";
import { getOption, setOptions, state } from "./state.js";
import {
  MAX_COMPARED, command, empty, formatCommand, formatDevices, formatLocation, formatRetry, isStalled, jobLink, listWarnings, pill, progressBar,
  prose, renderAwaitedJobs, statePill, table,
} from "./widgets.js";

const GROUP_TONES = { attention: "bad", running: "good", waiting: "info", suspended: "neutral", finished: "neutral" };
const MAX_ROWS = 200;

const getNamespace = () => state.route.namespace || state.defaultNamespace;

/** A job leaves the selection when it is deleted, because it has no box to untick any more. */
function listSelected() {
  const isDeleted = ([section, namespace, name]) =>
    section === "jobs" && ["*", namespace].includes(getNamespace()) && state.data?.jobs.every((job) => job.namespace !== namespace || job.name !== name);
  return getOption("selected")?.split(",").filter((path) => !isDeleted(path.split("/"))) ?? [];
}

/** A link to another list that keeps the filters and the selection. */
const listLink = (section, namespace) => [`#/${section}/${namespace}`, ...location.hash.split("?").slice(1)].join("?");

function renderStatus(job) {
  const isRoutine = job.state === "Complete" || (job.state === "Running" && !isStalled(job));
  const failure = job.last_failure;
  const failureLink = failure && h("a", { href: jobLink(job, "failures", failure.attempt) },
    [failure.reason, formatLocation(failure), ago(failure.at)].filter(Boolean).join(" · "),
  );
  return h("div.status",
    !isRoutine && h("div", h("strong", job.reason), state.language === "zh" && prose(` ${explain(job.reason)}`)),
    !isRoutine && h("div.cause", prose(job.is_problem_past ? formatRetry(job) : (job.problem?.cause ?? job.message))),
    renderAwaitedJobs(job),
    job.is_problem_past && h("div.muted", t("lastTry"), prose(job.problem.cause)),
    listWarnings(job).map((warning) => h("span", { title: warning.cause }, pill("warn", [warning.reason, formatLocation(warning)].filter(Boolean).join(" · ")))),
    isStalled(job) ? h("div", h("a", { href: jobLink(job, "failures", job.attempt) }, t("viewStacks"))) : failureLink && h("div.small", failureLink),
  );
}

/** The first cell of a row. `path` leads to the run's page, and identifies it in a comparison. */
function renderName(run, path, showNamespace) {
  const selected = listSelected();
  const checked = selected.includes(path);
  const onchange = () => setOptions({ selected: (checked ? selected.filter((other) => other !== path) : [...selected, path]).join(",") || null });
  const disabled = !checked && selected.length >= MAX_COMPARED;
  const command = formatCommand(run);
  return h("div.selectable", { "data-key": path },
    h("input", { type: "checkbox", checked, disabled, onchange, "aria-label": t("compare.select", run) }),
    h("div",
      h("a.name", { href: `#/${path}` }, run.name),
      h("div.small.muted", [showNamespace && run.namespace, formatDevices(run)].filter(Boolean).join(" · ")),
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
    h("div.progress", h("span.figure", stepText(job), job.total_steps && h("span.muted", ` / ${integer(job.total_steps)}`)), job.total_steps && progressBar(job), eta),
    ...[lossText(job), percent(job.ettr), integer(job.restarts.total)].map((text) => h("span.figure", text)),
    renderOrigin(job.run),
    renderStatus(job),
  ];
}

/** Show the rows whose text on the screen has every word of the filter. */
function renderTable(keys, entries, renderEntry) {
  const words = getOption("filter", "").toLowerCase().match(/\S+/g);
  const matches = (entry) => {
    const text = readText(h("div", renderEntry(entry))).toLowerCase();
    return words.every((word) => text.includes(word));
  };
  const shown = words ? entries.filter(matches) : entries;
  if (!shown.length) return empty(t("noMatch"));
  return [
    table(keys.map((key) => t(key)), shown.slice(0, MAX_ROWS).map(renderEntry)),
    shown.length > MAX_ROWS && h("p.footnote", t("list.more", { count: shown.length - MAX_ROWS })),
  ];
}

function renderJobs(jobs, namespace) {
  if (!jobs.length) {
    const title = namespace === "*" ? t("list.emptyAll") : t("list.empty", { namespace });
    return empty(title, t("list.emptyHelp"), command(`${state.isLocal ? "deepseekjob" : "kubectl deepseek"} run -- python train.py`));
  }
  const shown = jobs.filter((job) => job.group === getOption("group", job.group));
  const keys = ["job", "state", "progress", "loss", "ettr", "restarts", "ageAndOwner", "details"];
  return renderTable(keys, shown, (job) => renderRow(job, namespace === "*"));
}

function renderDeletedRow(run) {
  return [
    renderName(run, `runs/${run.namespace}/${run.id}`),
    statePill(run),
    h("span.figure", stepText(run)),
    renderOrigin(run),
    h("div.status", run.state === "Failed" && h("div.cause", prose(run.message)), h("span.small.muted", t("archive.lastSeen", { time: dateTime(run.updated) }))),
  ];
}

function renderDeletedJobs(archive, namespace) {
  if (!archive) return empty(t("loading"), t("store.slow"));
  if (archive.error) return empty(t(`error.${archive.error.kind}`), h("p.message", prose(archive.error.message)), t(`error.${archive.error.kind}.help`));
  const withStore = command(state.isLocal ? "deepseekjob dashboard --store DIRECTORY" : `kubectl deepseek dashboard -n ${namespace} --store s3://BUCKET/PREFIX`);
  if (!archive.stores.length) return empty(t("archive.noStore"), t("archive.noStoreHelp"), withStore);
  return [
    archive.runs.length ? renderTable(["job", "state", "step", "ageAndOwner", "details"], archive.runs, renderDeletedRow) : empty(t("archive.empty")),
    h("div.footnote.message", { id: "stores" }, t("archive.stores", { stores: archive.stores.join(", ") }), withStore),
  ];
}

/** The store is read only on request, because that can start a pod. Each namespace has its own. */
function renderArchive({ jobs, archive }, namespace) {
  if (namespace === "*") {
    const namespaces = [...new Set(jobs.map((job) => job.namespace))].sort();
    return h("div.heading", h("h2", t("archive.title")), namespaces.map((name) => h("a", { href: listLink("runs", name) }, name)), h("span.muted", t("archive.otherNamespace")));
  }
  const isShown = state.route.section === "runs";
  const toggle = h("a", { id: "deleted", href: listLink(isShown ? "jobs" : "runs", namespace) }, t(isShown ? "archive.hide" : "archive.show"));
  return [h("div.heading", isShown && h("h2", t("archive.title")), toggle), isShown && h("div.card.flush.runs", renderDeletedJobs(archive, namespace))];
}

/** A count is a button that shows only its group. The chosen one stays when it becomes empty, so that it can be released. */
function renderCounts(jobs) {
  return Object.entries(GROUP_TONES).map(([group, tone]) => {
    const count = jobs.filter((job) => job.group === group).length;
    const isChosen = getOption("group") === group;
    const onclick = () => setOptions({ group: isChosen ? null : group });
    return (count > 0 || isChosen) && h(`button.pill.${tone}`, { "aria-pressed": String(isChosen), onclick }, t(`list.${group}`, { count }));
  });
}

function renderFilter() {
  const oninput = ({ target }) => setOptions({ filter: target.value || null });
  return h("input", { id: "filter", type: "search", "aria-label": t("filter"), placeholder: `${t("filter")} ( / )`, value: getOption("filter", ""), oninput });
}

export function renderList(data, placeholder) {
  const namespace = getNamespace();
  const selected = listSelected();
  const open = (name) => (location.hash = `#/jobs/${encodeURIComponent(name.trim() || "*")}`);
  const compare = () => (location.hash = `#/compare?runs=${selected.join(",")}`);
  return [
    h("div.heading",
      h("h1", t("jobs")),
      h("div.tools.grow", data && renderCounts(data.jobs)),
      !state.isLocal && h("label", t("namespace"), h("input", { id: "namespace", value: namespace === "*" ? "" : namespace, placeholder: t("allNamespaces"), onchange: (event) => open(event.target.value) })),
      h("button", { hidden: !selected.length, onclick: () => setOptions({ selected: null }) }, t("compare.clear")),
      h("button", { id: "compare", disabled: !selected.length, title: t("compare.help"), onclick: compare }, t("compare"), selected.length > 0 && ` (${selected.length})`),
      renderFilter(),
    ),
    placeholder || h("div.card.flush.runs", renderJobs(data.jobs, namespace)),
    data && renderArchive(data, namespace),
  ];
}
