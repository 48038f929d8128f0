// Passes Prometheus's answers through Grafana's library, and returns the texts of a panel.
// Each line of the input is a JSON array [function, argument], and gets one line of JSON in reply.
const readline = require("node:readline");
const { JSDOM } = require("jsdom");

const { window } = new JSDOM("", { url: "http://localhost" });
Object.assign(globalThis, { window, document: window.document, localStorage: window.localStorage });
globalThis.navigator ??= window.navigator;
const grafana = require("@grafana/data");
const { lastValueFrom } = require("rxjs");

// Grafana's application fills these registries at its start, with the library's own functions.
grafana.standardTransformersRegistry.setInit(() =>
  [grafana.standardTransformers.mergeTransformer, grafana.standardTransformers.organizeFieldsTransformer].map(
    (each) => ({ id: each.id, name: each.name, transformation: async () => each }),
  ),
);
const processors = {
  unit: grafana.unitOverrideProcessor,
  min: grafana.numberOverrideProcessor,
  noValue: grafana.stringOverrideProcessor,
  color: grafana.identityOverrideProcessor,
  thresholds: grafana.thresholdsOverrideProcessor,
  links: grafana.dataLinksOverrideProcessor,
};
grafana.standardFieldConfigEditorRegistry.setInit(() =>
  Object.entries(processors).map(([id, process]) => ({ id, name: id, path: id, process, shouldApply: () => true })),
);
const context = { theme: grafana.createTheme(), replaceVariables: (text) => text, timeZone: "utc" };

const finite = (text) => (Number.isFinite(Number(text)) ? Number(text) : null);
const timeField = (points) => ({ name: "Time", type: "time", values: points.map(([seconds]) => seconds * 1000) });
const valueField = (name, points) => ({ name, type: "number", values: points.map(([, text]) => finite(text)) });

// The data source is not in the library. It makes one frame for each query of a table, with a column for each label.
function tableFrame(target, answer, isOnlyQuery) {
  const points = answer.map((series) => series.value);
  const labels = [...new Set(answer.flatMap((series) => Object.keys(series.metric)))].sort();
  const columns = labels.map((name) => ({ name, type: "string", values: answer.map((each) => each.metric[name] ?? "") }));
  const values = valueField(isOnlyQuery ? "Value" : `Value #${target.refId}`, points);
  return grafana.toDataFrame({ refId: target.refId, fields: [timeField(points), ...columns, values] });
}

// Otherwise it makes one frame for each series, which is named by the legend.
function seriesFrame(target, series) {
  const points = series.values ?? [series.value];
  const hasLegend = target.legendFormat !== "__auto";
  const config = hasLegend ? { displayNameFromDS: grafana.renderLegendFormat(target.legendFormat, series.metric) } : {};
  const values = { ...valueField("Value", points), labels: series.metric, config };
  return grafana.toDataFrame({ refId: target.refId, fields: [timeField(points), values] });
}

function describe(field, frame, data) {
  const text = (value) => grafana.formattedValueToString(field.display(value));
  return {
    name: grafana.getFieldDisplayName(field, frame, data),
    values: field.values.map((value) => value ?? null),
    texts: field.values.map((value) => text(value ?? null)),
    gap: text(null),
    times: frame.fields.find((each) => each.type === "time")?.values.map((milliseconds) => milliseconds / 1000) ?? [],
    links: (field.config.links ?? []).map((link) => link.url),
  };
}

async function show({ panel, answers }) {
  const { targets, fieldConfig, options } = panel;
  const frames = targets.flatMap((target, index) =>
    target.format === "table"
      ? [tableFrame(target, answers[index], targets.length === 1)]
      : answers[index].map((series) => seriesFrame(target, series)),
  );
  const hasData = frames.some((frame) => frame.length > 0);
  const transformed = await lastValueFrom(grafana.transformDataFrame(panel.transformations, hasData ? frames : []));
  const data = grafana.applyFieldOverrides({ data: transformed, fieldConfig, ...context });
  const fields = data.flatMap((frame) =>
    frame.fields.filter((field) => panel.type === "table" || field.type !== "time").map((f) => describe(f, frame, data)),
  );
  const { reduceOptions } = options;
  const reduced = reduceOptions ? grafana.getFieldDisplayValues({ data, fieldConfig, reduceOptions, ...context }) : [];
  const stats = reduced.map(({ display }) => [display.title ?? "", grafana.formattedValueToString(display)]);
  return { fields, stats };
}

// Returns `$__interval` and the minimum step in seconds.
function intervals({ seconds, pixels, least }) {
  const range = { from: grafana.dateTime(0), to: grafana.dateTime(seconds * 1000) };
  const { intervalMs } = grafana.rangeUtil.calculateInterval(range, pixels, least);
  return [intervalMs / 1000, grafana.rangeUtil.intervalToSeconds(least)];
}

(async () => {
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const [name, argument] = JSON.parse(line);
    console.log(JSON.stringify(await { show, intervals }[name](argument)));
  }
})();
