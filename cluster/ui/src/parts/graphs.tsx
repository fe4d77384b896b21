// The graphs of what a VM or a host has used.

import { useLayoutEffect, useRef } from "preact/hooks";
import Plot from "uplot";
import { api, got } from "../api/client";
import { useQuery } from "../api/query";
import type { UsageHistory, UsageSample } from "../api/schema";
import { bytes, duration } from "../lib/format";
import { Empty, Loaded } from "./states";
import { isDark } from "./theme";

const HEIGHT = 140;
const BINARY_STEPS = Array.from({ length: 50 }, (_, power) => 2 ** power);

interface Graph {
  title: string;
  series: [Exclude<keyof UsageSample, "at_ms">, string][];
  show(value: number): string;
  /** The axis reaches at least this value. */
  least: number;
}

const rate = (value: number) => `${bytes(value)}/s`;
const GRAPHS: Graph[] = [
  {
    title: "Processor",
    series: [["cpu_milli", "Used"]],
    show: (it) => `${+(it / 10).toFixed(1)} %`,
    least: 100,
  },
  { title: "Memory", series: [["memory_used_bytes", "Used"]], show: bytes, least: 1 << 20 },
  { title: "Disk space", series: [["disk_used_bytes", "Used"]], show: bytes, least: 1 << 20 },
  {
    title: "Disk traffic",
    series: [
      ["read_bps", "Read"],
      ["written_bps", "Written"],
    ],
    show: rate,
    least: 1024,
  },
  {
    title: "Network",
    series: [
      ["received_bps", "Received"],
      ["sent_bps", "Sent"],
    ],
    show: rate,
    least: 1024,
  },
];

/** The columns of a plot. A time without samples becomes a gap in the line. */
function columns({ samples, interval_ms = 0 }: UsageHistory, graph: Graph): Plot.AlignedData {
  const all = (samples ?? []).flatMap((sample, index, list): UsageSample[] => {
    const before = list[index - 1]?.at_ms ?? sample.at_ms;
    return sample.at_ms - before > 3 * interval_ms + 2000 ? [{ at_ms: before + 1 }, sample] : [sample];
  });
  return [all.map((it) => it.at_ms / 1000), ...graph.series.map(([key]) => all.map((it) => it[key] ?? null))];
}

function Chart({ graph, history }: { graph: Graph; history: UsageHistory }) {
  const place = useRef<HTMLDivElement>(null);
  const plot = useRef<Plot>(undefined);
  const dark = isDark.value;
  useLayoutEffect(() => {
    const element = place.current;
    if (!element) return;
    const [text, grid] = dark ? ["#9ba5ab", "#232b30"] : ["#5b666d", "#e6eaec"];
    const colours = dark ? ["#4cd6a4", "#7fb0ff"] : ["#0b7a5c", "#2b62c9"];
    const axis = {
      stroke: text,
      font: "11px system-ui",
      ticks: { show: false },
      grid: { stroke: grid, width: 1 },
    };
    const clock = (seconds: number, step: number) =>
      new Date(seconds * 1000).toLocaleTimeString([], {
        timeStyle: step < 60 ? "medium" : "short",
        hour12: false,
      });
    const options: Plot.Options = {
      width: element.clientWidth,
      height: HEIGHT,
      legend: { live: true },
      cursor: { y: false, drag: { x: false }, dataIdx: (_, __, index) => index },
      scales: { y: { range: (_, __, most) => [0, Math.max(graph.least, (most ?? 0) * 1.15)] } },
      axes: [
        { ...axis, size: 24, space: 80, values: (_, all, __, ___, step) => all.map((it) => clock(it, step)) },
        {
          ...axis,
          size: 66,
          space: 28,
          ...(graph.least % 1024 === 0 && { incrs: BINARY_STEPS }),
          values: (_, all) => all.map(graph.show),
        },
      ],
      series: [
        { label: "Time", class: "moment", value: (_, it) => (it ? clock(it, 1) : "now") },
        ...graph.series.map(
          ([, label], index): Plot.Series => ({
            label,
            stroke: colours[index],
            fill: `${colours[index]}22`,
            width: 1.5,
            points: { show: false },
            value(self, it, series, at) {
              const value = at == null ? self.data[series]?.at(-1) : it;
              return value == null ? "–" : graph.show(value);
            },
          }),
        ),
      ],
    };
    const made = new Plot(options, plot.current?.data ?? [], element);
    plot.current = made;
    const observer = new ResizeObserver(() => made.setSize({ width: element.clientWidth, height: HEIGHT }));
    observer.observe(element);
    return () => {
      observer.disconnect();
      made.destroy();
    };
  }, [graph, dark]);
  useLayoutEffect(() => {
    plot.current?.setData(columns(history, graph));
    plot.current?.setLegend({});
  }, [history, graph]);
  return (
    <figure class="card graph">
      <figcaption>{graph.title}</figcaption>
      <div ref={place} />
    </figure>
  );
}

export function Graphs({ of }: { of: { project: string; vm: string } | { node: string } }) {
  const read = () => got(api.GET("/v1/stats/history", { params: { query: of } }));
  const query = useQuery(`history ${JSON.stringify(of)}`, read, { everyMs: 5000 });
  const draw = (history: UsageHistory) => {
    const has = ({ series }: Graph) => history.samples?.some((it) => series.some(([key]) => it[key] != null));
    if ((history.samples?.length ?? 0) < 2) {
      const interval = duration(history.interval_ms ?? 0);
      return (
        <Empty title="No samples yet">The node takes one every {interval} of everything that runs.</Empty>
      );
    }
    return (
      <div class="grid wide">
        {GRAPHS.filter(has).map((graph) => (
          <Chart key={graph.title} graph={graph} history={history} />
        ))}
      </div>
    );
  };
  return <Loaded query={query}>{draw}</Loaded>;
}
