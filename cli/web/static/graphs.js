// Draws the graphs whose data the panel "graphs" holds, and lets the user choose a time range.
// The drawing is outside the panel, so a refresh keeps the cursor and the focus.

import { CLOCK, DAY } from "./times.js";

const HEIGHT = 168;
const MARGIN = { left: 72, right: 10, top: 18, bottom: 22 };
const TICK_SPACING_MIN = 56; // pixels
const DRAG_MIN = 8; // pixels; less is a click
const MARK_WIDTH = 10; // pixels
const MARK_SHIFTS = [0, ...[1, 2, 3, 4, 5, 6, 7, 8].flatMap((shift) => [shift, -shift])]; // in widths
const RANGE_S_MIN = 600;
const COLOUR_COUNT = 8;
const LISTED_MARKS_MAX = 8;
const TICK_MINUTES = [1, 2, 5, 10, 15, 30, 60, 120, 180, 360, 720, 1440, 2880, 10080];
const SYMBOL_BY_KIND = { release: "▲", job: "●", restart: "↻", stop: "↻", start: "↻", backup: "■", node: "✕" };

const dayFormat = new Intl.DateTimeFormat([], { month: "short", day: "numeric" });
const clockFormat = new Intl.DateTimeFormat([], CLOCK);
const timeFormat = new Intl.DateTimeFormat([], { ...DAY, ...CLOCK });
const formatSpan = (from, to) => (to ? timeFormat.formatRange(from * 1000, to * 1000) : timeFormat.format(from * 1000));

// Strings become text, never markup.
function fill(element, attributes = {}, ...children) {
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}
const html = (tag, ...rest) => fill(document.createElement(tag), ...rest);
const svg = (tag, ...rest) => fill(document.createElementNS("http://www.w3.org/2000/svg", tag), ...rest);

function showRange(since, until) {
  const url = new URL(location);
  url.searchParams.delete("last");
  url.searchParams.set("since", Math.floor(since));
  url.searchParams.set("until", Math.ceil(until));
  url.hash = "range";
  location.assign(url);
}

// The inputs are in the reader's zone, which only the browser knows.
function setUpRangeForm(form) {
  const { from, to } = form.elements;
  for (const input of [from, to]) {
    const date = new Date(input.dataset.unix * 1000);
    if (+date) input.value = new Date(date - date.getTimezoneOffset() * 60_000).toISOString().slice(0, 16);
  }
  form.addEventListener("input", () => to.setCustomValidity(to.value > from.value ? "" : "The end must be after the start."));
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    showRange(new Date(from.value) / 1000, new Date(to.value) / 1000);
  });
}

// Returns round times of the reader's zone; stepping by the calendar keeps them round when the clocks change.
function listTicks(start, end, countMax) {
  const minutes = TICK_MINUTES.find((step) => (end - start) / 60 / step <= countMax) ?? Math.ceil((end - start) / 86_400 / countMax) * 1440;
  const first = new Date(start * 1000), ticks = new Set();
  for (let at = 0; ; at += minutes) {
    const unix = new Date(first.getFullYear(), first.getMonth(), first.getDate(), 0, at) / 1000;
    if (!(unix <= end)) return [...ticks];
    if (unix >= start) ticks.add(unix);
  }
}

// Returns the runs of consecutive indexes that pass a test.
function listRuns(count, test) {
  const runs = [];
  for (let at = 0; at < count; at++) {
    if (test(at)) runs.at(-1)?.at(-1) === at - 1 ? runs.at(-1).push(at) : runs.push([at]);
  }
  return runs;
}

const rankMark = (mark) => 2 * ["release", "node"].includes(mark.kind) + mark.failed;
const classifyMark = (mark) => `mark ${mark.failed ? "bad" : mark.kind === "release" ? "release" : "dim"}`;
const getSymbol = (mark) => SYMBOL_BY_KIND[mark.kind] ?? "◆";
const drawSymbol = (mark) => html("span", { class: classifyMark(mark), "aria-hidden": true }, getSymbol(mark));
const drawSwatch = (line) => html("i", { class: `swatch ${line.colour}` });
const describePoint = (point) => (!point ? "no data" : point[2] === point[3] ? point[2] : `${point[2]}, peak ${point[3]}`);

// One metric. The pointer or the arrow keys move a cursor, which all charts of a page share.
class Chart {
  constructor(board) {
    this.board = board;
    this.caption = html("figcaption");
    this.picture = svg("svg", { height: HEIGHT, "aria-hidden": true });
    this.tooltip = html("div", { class: "tooltip card", hidden: "" });
    this.plot = html("div", { class: "plot", tabindex: 0, role: "slider", "aria-valuemin": 0, "aria-describedby": "graph-help" }, this.picture, this.tooltip);
    this.legend = html("p", { class: "legend" });
    this.element = html("figure", { class: "card" }, this.caption, this.plot, this.legend);
    for (const type of ["pointerdown", "pointermove", "pointerup", "pointercancel", "pointerleave", "keydown", "blur"]) {
      this.plot.addEventListener(type, (event) => this[type](event));
    }
    new ResizeObserver(() => this.plot.clientWidth !== this.width && this.draw()).observe(this.plot);
  }

  setGraph(graph) {
    this.graph = graph;
    const [first] = graph.lines, highest = html("span", { class: "dim" }, "peak ", html("strong", {}, first.highest));
    this.caption.replaceChildren(html("span", {}, graph.title), highest);
    fill(this.plot, { "aria-label": graph.title, "aria-valuemax": this.board.data.count - 1 });
    const entries = graph.lines.filter((line) => line.name).map((line) =>
      line.url ? html("a", { href: `${line.url}#range` }, drawSwatch(line), line.name) : html("span", {}, drawSwatch(line), line.name));
    if (graph.others) entries.push(html("span", { class: "dim" }, `${graph.others} more`));
    if (!this.legend.contains(document.activeElement)) this.legend.replaceChildren(...entries);
    this.draw();
  }

  // A point covers the positions from its index to the next.
  getX(position) {
    const { count } = this.board.data;
    return +(MARGIN.left + (this.width - MARGIN.left - MARGIN.right) * Math.max(0, Math.min(position / count, 1))).toFixed(1);
  }

  getXAt(unix) {
    return this.getX((unix - this.board.data.start) / this.board.data.step);
  }

  drawBand(from, to, name) {
    return svg("rect", { class: name, x: from, width: Math.max(1, to - from), y: MARGIN.top, height: HEIGHT - MARGIN.top - MARGIN.bottom });
  }

  draw() {
    this.width = this.plot.clientWidth;
    if (!this.width) return;
    const { start, step, count, marks, missing } = this.board.data, { lines, ticks } = this.graph;
    const getY = (height) => +(HEIGHT - MARGIN.bottom - (HEIGHT - MARGIN.top - MARGIN.bottom) * height / 1000).toFixed(1);
    const shapes = listRuns(count, (at) => !lines[0].points[at] || missing[at])
      .map((run) => this.drawBand(this.getX(run[0]), this.getX(run.at(-1) + 1), "gap"));
    ticks.forEach((text, at) => shapes.push(
      svg("path", { class: "grid", d: `M${MARGIN.left} ${getY(at * 500)}H${this.getX(count)}` }),
      svg("text", { x: MARGIN.left - 6, y: getY(at * 500) + 4, "text-anchor": "end" }, text)));
    for (const unix of listTicks(start, start + step * count, (this.width - MARGIN.left) / TICK_SPACING_MIN)) {
      const date = new Date(unix * 1000), x = this.getXAt(unix), isDay = !date.getHours() && !date.getMinutes();
      shapes.push(svg("path", { class: "grid", d: `M${x} ${getY(0)}v4` }));
      if (x < this.width - 20) shapes.push(svg("text", { x, y: HEIGHT - 5, "text-anchor": "middle" }, (isDay ? dayFormat : clockFormat).format(date)));
    }
    // Close marks share a symbol if they look the same. Other symbols move aside, and their lines stay.
    const drawn = [];
    for (const mark of marks.toSorted((a, b) => rankMark(b) - rankMark(a))) {
      const x = this.getXAt(mark.at), name = classifyMark(mark);
      if (mark.kind === "node" && mark.end) shapes.push(this.drawBand(x, this.getXAt(mark.end), "outage"));
      const look = name + getSymbol(mark);
      if (drawn.some((other) => other.look === look && Math.abs(other.x - x) < MARK_WIDTH)) continue;
      const isFree = (at) => at <= this.getX(count) && drawn.every((other) => Math.abs(other.place - at) > MARK_WIDTH - 1);
      const place = MARK_SHIFTS.map((shift) => x + shift * MARK_WIDTH).find(isFree);
      if (place === undefined) continue; // the most notable came first
      drawn.push({ look, x, place });
      shapes.push(svg("text", { class: name, x: place, y: MARGIN.top - 5, "text-anchor": "middle" }, getSymbol(mark)));
      if (rankMark(mark)) shapes.push(svg("path", { class: name, d: `M${x} ${MARGIN.top}V${getY(0)}` }));
    }
    for (const { points, colour } of lines.toSorted((a, b) => !!a.url - !!b.url)) {
      const runs = listRuns(count, (at) => points[at]);
      const trace = (run, field) => run.map((at) => `${this.getX(at + 0.5)} ${getY(points[at][field])}`).join("L");
      shapes.push(
        svg("path", { class: `peaks ${colour}`, d: runs.map((run) => `M${trace(run, 1)}L${trace(run.toReversed(), 0)}Z`).join("") }),
        svg("path", { class: `values ${colour}`, d: runs.map((run) => `M${trace(run, 0)}h0`).join("") }));
    }
    this.overlay = svg("g");
    this.picture.replaceChildren(...shapes, this.overlay);
    this.drawCursor();
  }

  drawCursor() {
    const { cursor, anchor, active, data } = this.board;
    this.tooltip.hidden = active !== this || cursor === null;
    this.plot.setAttribute("aria-valuenow", cursor ?? data.count - 1);
    this.overlay?.replaceChildren();
    if (cursor === null || !this.overlay) return;
    const x = this.getX(cursor + 0.5), [from, to] = this.board.getSelection();
    this.overlay.append(anchor === null ? this.drawBand(x - 0.5, x + 0.5, "cursor") : this.drawBand(this.getXAt(from), this.getXAt(to), "selection"));
    if (this.tooltip.hidden) return;
    const time = formatSpan(from, to - from > 60 && to);
    const lines = this.graph.lines.toSorted((a, b) => !!a.url - !!b.url || (b.points[cursor]?.[1] ?? -1) - (a.points[cursor]?.[1] ?? -1));
    const isNear = (mark) => this.getXAt(mark.at) < Math.max(x + 5, this.getX(cursor + 1)) && this.getXAt(mark.end || mark.at) >= Math.min(x - 5, this.getX(cursor));
    const marks = data.marks.filter(isNear).sort((a, b) => rankMark(b) - rankMark(a)).slice(0, 3);
    const rows = anchor !== null ? [] : [
      ...lines.map((line) => html("p", {}, drawSwatch(line), html("span", {}, line.name || this.graph.title), " ", html("b", {}, describePoint(line.points[cursor])))),
      ...(data.missing[cursor] && lines[0].points[cursor] ? [html("p", { class: "dim" }, `no data for ${data.missing[cursor]} min`)] : []),
      ...marks.map((mark) => html("p", { class: "note" }, drawSymbol(mark), html("span", {}, `${clockFormat.format(mark.at * 1000)} ${mark.text}`))),
    ];
    this.tooltip.replaceChildren(html("p", { class: "dim" }, time), ...rows);
    this.plot.setAttribute("aria-valuetext", [time, ...rows.map((row) => row.textContent)].join("; "));
    // Beside the cursor if the window has room, else above the chart, where no finger covers it.
    const { offsetWidth, offsetHeight } = this.tooltip, box = this.plot.getBoundingClientRect();
    const fits = (left) => box.left + left >= 0 && box.left + left + offsetWidth <= document.documentElement.clientWidth;
    const beside = [x + 14, x - 14 - offsetWidth].find(fits);
    this.tooltip.style.left = `${beside ?? Math.max(0, (this.width - offsetWidth) / 2)}px`;
    this.tooltip.style.top = `${beside !== undefined ? MARGIN.top : box.top > offsetHeight ? -offsetHeight : HEIGHT}px`;
  }

  findPoint({ clientX }) {
    const x = clientX - this.plot.getBoundingClientRect().left - MARGIN.left;
    return Math.floor(x / (this.width - MARGIN.left - MARGIN.right) * this.board.data.count);
  }

  pointerdown(event) {
    if (event.button) return;
    this.pressed = event;
    this.plot.setPointerCapture(event.pointerId);
    this.board.point(this, this.findPoint(event));
  }

  pointermove(event) {
    const isDrag = this.pressed && Math.abs(event.clientX - this.pressed.clientX) >= DRAG_MIN;
    this.board.point(this, this.findPoint(event), isDrag ? this.findPoint(this.pressed) : null);
  }

  pointerup() {
    if (this.pressed && this.board.anchor !== null) this.board.zoom();
    this.pressed = null;
  }

  pointercancel() {
    this.pressed = null;
    this.board.point(this, null);
  }

  // A finger that is lifted leaves the values on the screen.
  pointerleave(event) {
    if (event.pointerType === "mouse") this.blur();
  }

  blur() {
    if (this.board.active === this) this.pointercancel();
  }

  keydown(event) {
    const { cursor, anchor, data } = this.board, at = cursor ?? data.count - 1;
    const target = { ArrowLeft: at - 1, ArrowRight: at + 1, PageUp: at - 10, PageDown: at + 10, Home: 0, End: data.count }[event.key];
    if (event.altKey || event.ctrlKey || event.metaKey) return;
    if (target !== undefined) this.board.point(this, target, event.shiftKey ? anchor ?? at : null);
    else if (event.key === "Enter" && cursor !== null) this.board.zoom();
    else if (event.key === "Escape") this.pointercancel();
    else return;
    event.preventDefault();
  }
}

// The charts of a page, with the list of their marks.
class Board {
  cursor = null;
  anchor = null; // where a selection began
  charts = new Map();
  colours = new Map();

  constructor(element, panel) {
    [this.grid, this.list] = [element.querySelector(".graphs"), element.querySelector(".marks")];
    let shown;
    const update = () => {
      const text = panel.querySelector("[data-graphs]")?.dataset.graphs;
      element.hidden = !text;
      if (text && text !== shown) this.setData(JSON.parse((shown = text)));
    };
    new MutationObserver(update).observe(panel, { subtree: true, childList: true, attributeFilter: ["data-graphs"] });
    update();
  }

  setData(data) {
    const moved = this.data ? (data.start - this.data.start) / data.step : 0;
    this.data = data;
    [this.cursor, this.anchor] = [this.cursor, this.anchor].map((at) => this.clamp(at && Math.round(at - moved)));
    const known = this.charts;
    this.charts = new Map(data.graphs.map(({ title }) => [title, known.get(title) ?? new Chart(this)]));
    if ([...known.keys()].join() !== [...this.charts.keys()].join() || !this.charts.size) {
      const empty = html("p", { class: "card empty" }, "Nothing was recorded in this range.");
      this.grid.replaceChildren(...(this.charts.size ? [...this.charts.values()].map((chart) => chart.element) : [empty]));
    }
    for (const graph of data.graphs) {
      this.chooseColours(graph.lines);
      this.charts.get(graph.title).setGraph(graph);
    }
    this.listMarks(data.marks);
  }

  // A service keeps its colour in all charts, unless another line of a chart has it.
  chooseColours(lines) {
    const used = new Set();
    for (const line of lines) {
      line.colour = lines.length > 1 ? "total" : "colour-0";
      if (!line.url) continue;
      let colour = this.colours.get(line.name) ?? this.colours.size % COLOUR_COUNT;
      while (used.has(colour)) colour = (colour + 1) % COLOUR_COUNT;
      if (!this.colours.has(line.name)) this.colours.set(line.name, colour);
      used.add(colour);
      line.colour = `colour-${colour}`;
    }
  }

  listMarks(marks) {
    const key = JSON.stringify(marks);
    if (key === this.listed || this.list.contains(document.activeElement)) return;
    this.listed = key;
    const notable = new Set(marks.toReversed().sort((a, b) => rankMark(b) - rankMark(a)).slice(0, LISTED_MARKS_MAX));
    const drawList = (chosen) => html("ul", {}, ...chosen.toReversed().map((mark) => html("li", {},
      drawSymbol(mark),
      html("span", { class: "when dim" }, formatSpan(mark.at, mark.end - mark.at >= 60 && mark.end)),
      html("span", { class: "what" }, mark.text),
      html("span", { class: "links" }, ...Object.entries(mark.links).map(([text, href]) => html("a", { href }, text))))));
    const others = marks.filter((mark) => !notable.has(mark)), open = this.list.querySelector("[open]") ? { open: "" } : {};
    this.list.replaceChildren(drawList(marks.filter((mark) => notable.has(mark))));
    if (others.length) this.list.append(html("details", open, html("summary", {}, `${others.length} more`), drawList(others)));
    this.list.hidden = !marks.length;
  }

  clamp(at) {
    return at === null ? null : Math.max(0, Math.min(at, this.data.count - 1));
  }

  point(chart, cursor, anchor = null) {
    Object.assign(this, { active: chart, cursor: this.clamp(cursor), anchor: this.clamp(anchor) });
    this.charts.forEach((each) => each.drawCursor());
  }

  getSelection() {
    const ends = [this.cursor, this.anchor ?? this.cursor], { start, step } = this.data;
    return [start + Math.min(...ends) * step, start + (Math.max(...ends) + 1) * step];
  }

  zoom() {
    const [from, to] = this.getSelection(), padding = Math.max(0, RANGE_S_MIN - (to - from)) / 2;
    showRange(from - padding, to + padding);
  }
}

document.querySelectorAll("#range form").forEach(setUpRangeForm);
const board = document.querySelector("#board");
if (board) new Board(board, document.querySelector("#graphs"));
