// The rank grid. Healthy ranks are pale, and the others are also named in a list, so color is never the only signal.

import { h } from "./dom.js";
import { age, ago, duration, gibibytes, integer, t } from "./format.js";
import { state, update } from "./state.js";
import { card, empty, isActive, jobLink } from "./widgets.js";

const PROBLEMS = ["suspect", "failed", "silent", "outlier", "stalled", "slow"];
const HEALTHS = [...PROBLEMS, "waiting", "starting", "exited", "healthy"];
const MAX_LISTED = 3;
const STALE_SECONDS = 30;
// `span` is the smallest range of the color scale, so that noise does not look like a problem.
const METRICS = {
  slowdown: { span: 0.5, format: (value) => `${value.toFixed(2)}×` },
  gpu_busy_percent: { span: 30, lowIsBad: true, format: (value) => `${value}%` },
  gpu_temperature_celsius: { span: 25, format: (value) => `${value} °C` },
  gpu_used_bytes: { span: 2 ** 33, format: gibibytes },
};

function describeHealth(cell) {
  if (cell.health === "slow" && cell.slowdown > 1) return t("rank.slower", { ratio: cell.slowdown.toFixed(1) });
  return t(`health.${cell.health}`);
}

function buildScale(cells, metric) {
  const { span, lowIsBad } = METRICS[metric];
  const values = cells.map((cell) => cell[metric]).filter((value) => value != null);
  const [low, high] = [values.reduce((a, b) => Math.min(a, b)), values.reduce((a, b) => Math.max(a, b))];
  return { low, high, heat: (value) => (lowIsBad ? high - value : value - low) / Math.max(span, high - low) };
}

/** Return the rank that a key selects. Up and down follow the layout, which depends on the width of the window. */
function moveSelection(event, cells, index) {
  const elements = [...event.currentTarget.querySelectorAll(".cell")];
  const nextRow = elements.findIndex((element) => element.offsetTop > elements[0].offsetTop);
  const columns = nextRow < 0 ? cells.length : nextRow;
  const offset = { ArrowLeft: -1, ArrowRight: 1, ArrowUp: -columns, ArrowDown: columns, Home: -index, End: cells.length - 1 - index };
  if (!(event.key in offset)) return null;
  event.preventDefault();
  return cells[index + offset[event.key]]?.rank;
}

function renderDetails(job, cell) {
  const hasOnlyLog = !cell.step && job.from_log?.length > 0; // Such a rank trains, but reports neither step nor phase.
  const facts = [
    [t("step"), cell.phase && !hasOnlyLog && t("rank.phase", { step: integer(cell.step), phase: cell.phase })],
    [t("rank.exitCode"), cell.exit_code != null && String(cell.exit_code)],
    [t(hasOnlyLog ? "rank.noOutput" : "rank.noProgress"), cell.exit_code == null && cell.stalled_seconds >= 5 && duration(cell.stalled_seconds)],
    [t("rank.heartbeat"), cell.health === "silent" && t("ago", { time: duration(cell.pod.heartbeat_age_seconds) })],
    [t("metric.slowdown"), cell.slowdown && t("rank.compute", { time: integer(1000 * cell.compute_seconds), ratio: cell.slowdown.toFixed(2) })],
    ["GPU", cell.gpu_busy_percent != null && [`${cell.gpu_busy_percent}%`, gibibytes(cell.gpu_used_bytes), `${integer(cell.gpu_temperature_celsius)} °C`].join(" · ")],
    [t("rank.throttle"), cell.gpu_throttle && t(`throttle.${cell.gpu_throttle}`)],
    ["Pod", !state.isLocal && [cell.pod.name, cell.pod.node].filter(Boolean).join(" · ")],
  ];
  return h("div.rank-details", { id: "rank-details" },
    h("div.row", h("strong", `Rank ${cell.rank}`), h("span.muted.grow", describeHealth(cell)), h("a", { href: jobLink(job, "logs", cell.rank) }, t("tab.logs"))),
    h("dl", facts.map(([label, value]) => value && [h("dt", label), h("dd", value)])),
  );
}

export function renderRanks({ job, ranks }) {
  const cells = ranks?.pods.flatMap((pod) => pod.ranks.map((cell) => ({ ...cell, pod }))) ?? [];
  if (!cells.length) return card(t("ranks"), null, empty(t(job.started ? "ranks.none" : "ranks.empty")));
  const metrics = Object.keys(METRICS).filter((metric) => cells.some((cell) => cell[metric] != null));
  const metric = metrics.includes(state.rankMetric) ? state.rankMetric : "health";
  const scale = metric !== "health" && buildScale(cells, metric);
  const problems = cells
    .filter((cell) => PROBLEMS.includes(cell.health))
    .sort((a, b) => PROBLEMS.indexOf(a.health) - PROBLEMS.indexOf(b.health) || b.slowdown - a.slowdown);
  const selected = cells.find((cell) => cell.rank === state.selectedRank) ?? problems[0] ?? cells[0];
  const size = cells.length <= 32 ? "large" : cells.length <= 256 ? "medium" : "small";

  const renderCell = (cell) => {
    const value = scale ? cell[metric] : null;
    const label = `Rank ${cell.rank}: ${value == null ? describeHealth(cell) : METRICS[metric].format(value)}`;
    return h(`div.cell.${scale ? (value == null ? "exited" : "heat") : cell.health}`, {
      id: `rank-${cell.rank}`, role: "option", title: label, "aria-label": label, "aria-selected": String(cell.rank === selected.rank),
      style: value != null && `--heat: ${Math.round(100 * scale.heat(value))}%`, onclick: () => update({ selectedRank: cell.rank }),
    }, size === "large" && String(cell.rank));
  };
  const onkeydown = (event) => {
    if (event.key === "Enter") location.hash = jobLink(job, "logs", selected.rank);
    const rank = moveSelection(event, cells, cells.indexOf(selected));
    if (rank != null) update({ selectedRank: rank });
  };
  const grid = h(`div.grid.${size}`, { role: "listbox", tabindex: 0, "aria-label": t("ranks"), "aria-activedescendant": `rank-${selected.rank}`, onkeydown },
    ranks.pods.map((pod) => h("div.pod", { role: "group", "aria-label": pod.name }, pod.ranks.map(renderCell))),
  );
  const counts = HEALTHS.map((health) => [health, cells.filter((cell) => cell.health === health).length]);
  const legend = scale
    ? h("span", t("ranks.range", { low: METRICS[metric].format(scale.low), high: METRICS[metric].format(scale.high) }))
    : counts.map(([health, count]) => count > 0 && h("span", h(`i.swatch.cell.${health}`), `${t(`health.${health}`)} ${integer(count)}`));
  const listed = problems.slice(0, MAX_LISTED).map((cell) =>
    h("button.problem", { onclick: () => update({ selectedRank: cell.rank }) },
      h(`i.swatch.cell.${cell.health}`), h("strong", `Rank ${cell.rank}`), h("span.grow", describeHealth(cell)), h("span.muted", cell.pod.node),
    ),
  );
  const selector = metrics.length > 0 && h("select", { "aria-label": t("ranks.colorBy"), onchange: ({ target }) => update({ rankMetric: target.value }) },
    ["health", ...metrics].map((name) => h("option", { value: name, selected: name === metric }, t(`metric.${name}`))),
  );
  const isStale = age(ranks.time) > STALE_SECONDS;
  const updated = isStale && h(isActive(job) ? "span.pill.warn" : "span.muted", t("ranks.updated", { time: ago(ranks.time) }));
  return card(t("ranks"), [h("span", updated), selector], h("div", listed), grid, h("div.legend", legend), renderDetails(job, selected));
}
