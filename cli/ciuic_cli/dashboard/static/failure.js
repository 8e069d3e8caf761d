// The failure page: what happened, where, the evidence, the recovery and what to do next.

import { h } from "./dom.js";
import { MISSING, ago, dateTime, duration, explain, integer, ranges, t } from "./format.js";
import { renderLogBox } from "./logs.js";
import { OUTCOME_TONES, card, empty, formatRemedy, formatResume, jobLink, pill, prose, recordsNotice, stackedBar, stat, suggestion, sum } from "./widgets.js";

const LIBRARY_FRAME = /^(torch|deepspeed|transformers|accelerate|distributed|nn|runtime|autograd|lib|python3[.\d]*|site-packages|<frozen)\b/;
const STAGE_COLORS = { detect: 0, decide: 1, kill: 2, backoff: 7, pods: 3, restore: 4, start: 5, first_step: 6 };
const TRACEBACK = "Traceback (most recent call last):";

function renderFrame(frame) {
  const [, location = "", name = frame] = frame.match(/^(.*:\d+) (.*)$/) ?? [];
  return h(LIBRARY_FRAME.test(location) ? "li.library" : "li", h("span.function", name), h("span.muted", location));
}

function renderStack(group, incident) {
  const isSuspect = group.ranks.includes(incident.rank);
  const ranks = group.ranks.length === 1 ? `Rank ${group.ranks[0]}` : t("stack.ranks", { count: integer(group.ranks.length), list: ranges(group.ranks) });
  const others = group.ranks.length > 1 ? ` +${group.ranks.length - 1}` : "";
  const title = group.process ? group.process + others : ranks;
  const facts = [
    group.process_state && t(`process.${group.process_state}`),
    `CPU ${Math.round(100 * group.cpu_share)}%`,
    group.collective && t("stack.collective", { name: group.collective }),
  ];
  return h(isSuspect ? "div.stack.suspect" : "div.stack",
    h("div.row", h("strong", title), isSuspect && pill("bad", t("health.suspect")), h("span.muted.end", facts.filter(Boolean).join(" · "))),
    group.frames.length ? h("ol.frames", group.frames.map(renderFrame)) : h("p.muted", t("stack.unreadable")),
  );
}

/** The box opens at the agent's record of the exception, or else at the last traceback, or else at its end. */
function renderLastLines({ rank, lines }, { job, incident, recorded_error_note: note }) {
  const start = lines.includes(note) ? lines.lastIndexOf(note) : lines.findLastIndex((line) => line.includes(TRACEBACK));
  const rows = lines.map((line, index) => h(index === start ? "div.start" : "div", line === note ? h("strong", t("lastLines.recorded")) : line || " "));
  return card(t("lastLines", { rank }), h("a", { href: jobLink(job, "logs", rank) }, t("currentLog")),
    renderLogBox(`output-${incident.attempt}-${rank}`, rows, true),
    lines.some((line) => line.endsWith("…")) && h("p.footnote", t("lastLines.cut")),
  );
}

function renderEvidence(data) {
  const { job, incident, evidence } = data;
  if (!evidence?.stacks.length && !evidence?.output.length) {
    const help = incident.outcome === "stalled" ? "evidence.collecting" : "evidence.emptyHelp";
    return h("div.card", empty(t("evidence.empty"), t(help)));
  }
  const stacks = evidence.stacks.length > 0 && card(t("stacks"), h("span.muted", t("stacks.order")),
    evidence.stacks.map((group) => renderStack(group, incident)),
    evidence.omitted_ranks > 0 && h("p.footnote", t("stacks.omitted", { count: evidence.omitted_ranks })),
    evidence.pods < job.nodes && h("p.footnote", t("stacks.missing", { count: evidence.pods, total: job.nodes })),
  );
  return [stacks, evidence.output.map((output) => renderLastLines(output, data))];
}

function renderStats({ incident }) {
  const { rank, slot, node, stages, restored_step: restored, tier, resume } = incident;
  const source = rank != null ? `Rank ${rank}` : slot != null ? t("slot", { slot }) : t("unknown");
  const resumed = restored ?? (tier === "None" ? 0 : null);
  return h("dl.stats.card",
    stat(t("suspect"), h(rank == null ? "span" : "span.alarm", { id: "suspect" }, source), node && t("onNode", { node })),
    stat(t("when"), dateTime(incident.time), ago(incident.time)),
    stat(t("downtime"), incident.outcome === "recovered" ? duration(sum(Object.values(stages))) : MISSING, "detect" in stages && t("detectedIn", { time: duration(stages.detect + (stages.decide ?? 0)) })),
    stat(t("lostSteps"), integer(incident.lost_steps), incident.step != null && t("failedAtStep", { step: integer(incident.step) })),
    stat(t("resumedFrom"), resumed == null ? MISSING : t("atStep", { step: integer(resumed) }), [tier && t(`tier.${tier}`), resume && h("div", { title: resume.cause }, formatResume(resume))]),
  );
}

export function renderFailure(data) {
  const { job, incident, attempts, next } = data;
  const position = attempts.indexOf(incident.attempt);
  const neighbor = (offset, key) => attempts[position + offset] != null && h("a", { href: jobLink(job, "failures", attempts[position + offset]) }, t(key));
  const stages = Object.entries(incident.stages).map(([stage, seconds]) => [STAGE_COLORS[stage], t(`stage.${stage}`), seconds]);
  const remedy = formatRemedy(incident.outcome === "fatal" ? (job.problem ?? incident) : incident);
  const steps = next.map((step) => h("li", h("p", t(`next.${step.kind}`, step), ["fix", "failed"].includes(step.kind) && prose(` ${explain(step.reason)}`)), suggestion(step)));
  return [
    h("div.heading",
      h("h1", incident.reason),
      pill(OUTCOME_TONES[incident.outcome], t(`outcome.${incident.outcome}`)),
      h("span.muted.grow", `${job.name} · ${t("attempt", incident)}`),
      attempts.length > 1 && h("nav.choices", { "aria-label": t("failures") }, neighbor(-1, "earlier"), neighbor(1, "later")),
    ),
    h("div.page", recordsNotice(data.records_error)),
    card(t("whatHappened"), null, h("p.lead", prose(incident.cause)), h("p.muted", prose(explain(incident.reason))), incident.false_positive && h("p", t("falsePositive"))),
    renderStats(data),
    h("div.columns",
      h("div.page", renderEvidence(data)),
      h("div.page",
        card(t("whatNext"), null, remedy && h("p", prose(remedy)), h("ul.steps", steps)),
        stages.length > 0 && card(t("stages"), h("span.muted", duration(sum(Object.values(incident.stages)))), stackedBar(stages)),
      ),
    ),
  ];
}
