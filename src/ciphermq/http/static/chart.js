// Draws charts of lines over time, with axes, and with the values under the pointer or the cursor
// keys. A chart is drawn in pixels, so that its labels are never stretched.

import { fill, make, write } from "./dom.js";
import { number } from "./values.js";

const SVG = "http://www.w3.org/2000/svg";
const HEIGHT = 190;
const MARGIN = { top: 10, right: 12, bottom: 24 };
const DIGIT_WIDTH = 7.5;
const TIME_LABEL_WIDTH = 85;
const TIME_STEPS = [10, 20, 30, 60, 120, 300, 600, 900, 1800]; // seconds between two labels
const COMPACT = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });

const states = new WeakMap(); // by figure: its chart, its scales, and the time that is pointed at
const resizes = new ResizeObserver((entries) => {
  for (const { target } of entries) {
    if (target.isConnected) draw(target);
    else resizes.unobserve(target);
  }
});

function shape(tag, attributes, text = "") {
  const node = document.createElementNS(SVG, tag);
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  node.textContent = text;
  return node;
}

function clockTime(ms, withSeconds) {
  return new Date(ms).toTimeString().slice(0, withSeconds ? 8 : 5);
}

export function makeChart(chart) {
  const drawing = shape("svg", { role: "img", tabindex: 0, height: HEIGHT });
  drawing.append(shape("g", {}), shape("g", {}));
  const tip = make("div", "tip", make("time"), make("ul", "legend"));
  tip.setAttribute("role", "status");
  const plot = make("div", "plot", drawing, tip);
  const title = chart.unit.startsWith(" ") ? `${chart.title} in${chart.unit}` : chart.title;
  const head = make("div", "head", make("h2", "", title), make("time"));
  const figure = make("figure", "", head, plot, make("ul", "legend"));
  const state = { drawing, tip, pointedMs: null };
  states.set(figure, state);
  const pointAt = (ms) => {
    state.pointedMs = ms;
    drawPointer(state);
  };
  const follow = (event) => pointAt(state.timeAt(event.clientX - drawing.getBoundingClientRect().x));
  drawing.addEventListener("pointermove", follow);
  drawing.addEventListener("pointerdown", follow);
  drawing.addEventListener("pointerleave", (event) => event.pointerType === "touch" || pointAt(null));
  drawing.addEventListener("blur", () => pointAt(null));
  drawing.addEventListener("keydown", (event) => {
    const back = { ArrowLeft: 1, ArrowRight: -1 }[event.key];
    if (!back) return;
    event.preventDefault();
    const first = state.pointedMs === null;
    pointAt(first ? state.endMs : timeOf(state, pointedStep(state) + back));
  });
  resizes.observe(figure);
  return figure;
}

// Shows the last `seconds` of a chart, or the whole chart if it covers less time.
export function fillChart(figure, chart, nowMs, seconds) {
  const most = Math.round(seconds / chart.step_seconds) + 1;
  const lines = Object.entries(chart.lines).map(([name, values]) => [name, values.slice(-most)]);
  const state = Object.assign(states.get(figure), {
    lines,
    unit: chart.unit,
    stepMs: chart.step_seconds * 1000,
    endMs: chart.end_ms || nowMs,
    count: Math.max(0, ...lines.map(([, values]) => values.length)),
  });
  write(figure.firstChild.lastChild, state.count ? `as of ${clockTime(state.endMs, true)}` : "");
  const latest = fillLegend(figure.lastChild, state, 0);
  state.drawing.setAttribute("aria-label", `${chart.title}: ${latest.join(", ")}`);
  draw(figure);
}

// Steps are counted backwards: 0 is the latest value.
const timeOf = (state, step) => state.endMs - step * state.stepMs;
const valueAt = (values, step) => values[values.length - 1 - step] ?? null;

function pointedStep(state) {
  const step = Math.round((state.endMs - state.pointedMs) / state.stepMs);
  return Math.max(0, Math.min(state.count - 1, step));
}

function fillLegend(list, state, step) {
  const texts = state.lines.map(([name, values]) => {
    const value = valueAt(values, step);
    return `${name} ${value === null ? "–" : `${number(value)}${state.unit}`}`;
  });
  fill(list, texts, (_, index) => index, () => make("li"), (item, text, index) => {
    item.className = `line-${index}`;
    write(item, text);
  });
  return texts;
}

// Returns round numbers for the value axis, from 0 to at least the highest value. If all values
// are whole numbers, so are the ticks.
function valueTicks(lines) {
  const values = lines.flatMap(([, each]) => each.filter((value) => value !== null));
  const highest = Math.max(0, ...values) || 1;
  const power = 10 ** Math.floor(Math.log10(highest / 4));
  const round = [1, 2, 5, 10].map((each) => each * power).find((each) => each * 5 >= highest);
  const step = values.every(Number.isInteger) ? Math.max(1, round) : round;
  return Array.from({ length: Math.ceil(highest / step) + 1 }, (_, index) => index * step);
}

function draw(figure) {
  const state = states.get(figure);
  const width = state.drawing.clientWidth;
  if (!width) return; // it is not in the document yet: the observer draws it then
  const ticks = valueTicks(state.lines);
  const labels = ticks.map((tick) => COMPACT.format(tick));
  const left = 12 + DIGIT_WIDTH * Math.max(2, ...labels.map((label) => label.length));
  const [right, bottom] = [width - MARGIN.right, HEIGHT - MARGIN.bottom];
  const spanMs = Math.max(1, state.count - 1) * state.stepMs;
  state.x = (ms) => right - ((state.endMs - ms) / spanMs) * (right - left);
  state.y = (value) => bottom - (value / ticks.at(-1)) * (bottom - MARGIN.top);
  state.timeAt = (x) => state.endMs - ((right - x) / (right - left)) * spanMs;
  const valueAxis = ticks.flatMap((tick, index) => {
    const y = Math.round(state.y(tick)) + 0.5;
    return [
      shape("line", { class: tick ? "grid" : "axis", x1: left, x2: right, y1: y, y2: y }),
      shape("text", { class: "value", x: left - 8, y: y + 4 }, labels[index]),
    ];
  });
  const waiting = { class: "moment", x: (left + right) / 2, y: bottom / 2 };
  const content = state.count
    ? [...timeAxis(state, spanMs, left, right), ...state.lines.map((each, index) => line(state, each[1], index))]
    : [shape("text", waiting, `The first values come within ${2 * state.stepMs / 1000} s.`)];
  state.drawing.firstChild.replaceChildren(...valueAxis, ...content);
  drawPointer(state);
}

function timeAxis(state, spanMs, left, right) {
  const least = (spanMs / 1000) * (TIME_LABEL_WIDTH / (right - left));
  const everyMs = 1000 * (TIME_STEPS.find((each) => each >= least) || TIME_STEPS.at(-1));
  const bottom = HEIGHT - MARGIN.bottom;
  const found = [];
  for (let ms = state.endMs - (state.endMs % everyMs); ms >= state.endMs - spanMs; ms -= everyMs) {
    const x = Math.round(state.x(ms)) + 0.5;
    const text = clockTime(ms, everyMs < 60000);
    const middle = Math.min(x, right + MARGIN.right - (text.length * DIGIT_WIDTH) / 2);
    found.push(
      shape("line", { class: "axis", x1: x, x2: x, y1: bottom, y2: bottom + 5 }),
      shape("text", { class: "moment", x: middle, y: bottom + 19 }, text),
    );
  }
  return found;
}

// Draws one line, with a gap for each unknown value. The path command "h0" shows a value that has
// no neighbours as a dot.
function line(state, values, index) {
  // A chart's only value is drawn as a line, because a dot at the edge would be overlooked.
  if (state.count === 1) values = [...values, ...values];
  const parts = values.map((value, at) => {
    if (value === null) return "";
    const x = state.x(timeOf(state, values.length - 1 - at));
    const point = `${x.toFixed(1)} ${state.y(value).toFixed(1)}`;
    return at && values[at - 1] !== null ? `L${point}` : `M${point}h0`;
  });
  return shape("path", { class: `line-${index}`, d: parts.join("") });
}

function drawPointer(state) {
  const { drawing, tip } = state;
  tip.hidden = state.pointedMs === null || !state.count;
  drawing.lastChild.replaceChildren();
  if (tip.hidden) return;
  const step = pointedStep(state);
  const x = state.x(timeOf(state, step));
  const bottom = HEIGHT - MARGIN.bottom;
  drawing.lastChild.append(shape("line", { class: "axis", x1: x, x2: x, y1: MARGIN.top, y2: bottom }));
  state.lines.forEach(([, values], index) => {
    const value = valueAt(values, step);
    if (value === null) return;
    drawing.lastChild.append(shape("circle", { class: `line-${index}`, cx: x, cy: state.y(value), r: 4 }));
  });
  write(tip.firstChild, clockTime(timeOf(state, step), true));
  fillLegend(tip.lastChild, state, step);
  const fits = x + 12 + tip.offsetWidth <= drawing.clientWidth;
  tip.style.left = `${fits ? x + 12 : Math.max(0, x - 12 - tip.offsetWidth)}px`;
}
