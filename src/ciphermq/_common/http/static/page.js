// The page for operators. It requests one view every two seconds and shows it.

import { fillChart, makeChart } from "./chart.js";
import { byId, fill, fillActions, make, write, writeSentence } from "./dom.js";
import { linkWith, place } from "./place.js";
import { PAGE_ROWS, fillTable, makeTable } from "./table.js";
import { formatValue } from "./values.js";

const REFRESH_MS = 2000;
const TIMEOUT_MS = 15000; // a server that hangs must not look like one whose metrics stand still
const MAX_FIGURES_PER_ROW = 6;
const STORAGE_KEY = "ciphermq-key";
const PERIODS = [["5 min", 300], ["15 min", 900], ["All", 3600]];

let key = sessionStorage.getItem(STORAGE_KEY);
let latestRequest = 0;
let timer = 0;
let shown = null; // the subject of the view that is in the document
let visited = null; // the subject that the address named last

// Returns the view's subject: its name and its object. Searching, sorting and paging keep it.
function subject() {
  const { name, query } = place();
  return `${name} ${query.get("name") || ""}`;
}

// --- requests -----------------------------------------------------------------------------------

async function request(path, body) {
  const headers = key ? { "CipherMQ-Key": key } : {};
  const options = { headers, cache: "no-store", credentials: "omit" };
  if (body) {
    headers["Content-Type"] = "application/json";
    Object.assign(options, { method: "POST", body: JSON.stringify(body) });
  }
  const answer = await fetch(path, { ...options, signal: AbortSignal.timeout(TIMEOUT_MS) });
  if (!answer.ok) throw new Error((await answer.text()).trim(), { cause: answer.status });
  return answer.json();
}

async function refresh() {
  clearTimeout(timer);
  const thisRequest = ++latestRequest;
  const { name, query } = place();
  query.delete("period");
  query.set("rows", PAGE_ROWS);
  try {
    const answer = await request(`view/${encodeURIComponent(name)}?${query}`);
    if (thisRequest !== latestRequest) return; // another view was requested meanwhile
    show(name, answer);
    notify("trouble", "");
  } catch (error) {
    if (thisRequest !== latestRequest) return;
    notify("trouble", error.cause ? error.message : "No answer. Trying again…");
    // Old metrics of the same view help during an outage; those of another view would mislead.
    byId("main").hidden = shown !== subject() || error.cause === 401 || error.cause === 404;
    byId("main").classList.add("stale");
  }
  if (!document.hidden) timer = setTimeout(refresh, REFRESH_MS);
}

async function logIn(token) {
  history.replaceState(null, "", "#overview"); // keep the link out of the browser's history
  visited = subject();
  try {
    key = (await request("login", { token })).key;
    sessionStorage.setItem(STORAGE_KEY, key);
    notify("said", "You are logged in, in this tab.");
  } catch (error) {
    notify("said", error.message, true);
  }
}

async function logOut() {
  await request("logout", {}).catch(() => null);
  key = null;
  sessionStorage.removeItem(STORAGE_KEY);
  notify("said", "You are logged out.");
  refresh();
}

async function act(action, name) {
  // With a function, "$&" and the like in the name are not taken for replacement patterns.
  if (!confirm(action.question.replace("{}", () => name))) return;
  try {
    notify("said", (await request(`do/${action.name}`, { name })).said);
  } catch (error) {
    notify("said", error.cause ? error.message : "No answer: it may have been done or not.", true);
  }
  refresh();
}

// --- the document -------------------------------------------------------------------------------

function notify(id, text, failed = false) {
  byId(id).hidden = !text;
  byId(id).classList.toggle("failed", failed);
  writeSentence(byId(id), text);
}

function fillLinks(list, links, current) {
  fill(list, links, ([label]) => label, ([label]) => make("li", "", make("a", "", label)),
    ({ firstChild: link }, [, href, isCurrent]) => {
      link.href = href;
      if (isCurrent) link.setAttribute("aria-current", current);
      else link.removeAttribute("aria-current");
    });
}

function show(name, answer) {
  const { view } = answer;
  const focused = document.activeElement;
  if (shown !== subject()) scrollTo(0, 0);
  shown = subject();
  byId("main").hidden = false;
  byId("main").classList.remove("stale");
  document.title = `${view.title} – ${answer.name}`;
  write(byId("name"), answer.name);
  write(byId("title"), view.title);
  write(byId("client"), answer.client || "");
  write(byId("content"), answer.content);
  byId("leave").hidden = !answer.client;
  byId("search").hidden = !view.filter;
  const views = Object.entries(answer.views);
  fillLinks(byId("views"), views.map(([id, label]) => [label, `#${id}`, id === (view.parent || name)]), "page");
  fillActions(byId("actions"), view.actions || [], view.title, act, Boolean(answer.client));
  notify("hint", view.actions && !answer.client ? answer.how_to_log_in : "");
  fill(byId("warnings"), view.warnings || [], (text) => text, () => make("li"), writeSentence);
  const figures = view.figures || [];
  const figureRows = Math.ceil(figures.length / MAX_FIGURES_PER_ROW) || 1;
  byId("figures").style.setProperty("--columns", Math.ceil(figures.length / figureRows));
  fill(byId("figures"), figures, (figure) => figure.label,
    (figure) => make("div", "", make("dt", "", figure.label), make("dd")),
    (card, figure) => {
      card.classList.toggle("warn", Boolean(figure.warn));
      write(card.lastChild, formatValue(figure.value, figure.kind || "count", answer.now_ms));
    });
  showCharts(view.charts || [], answer.now_ms);
  fill(byId("tables"), view.tables || [], (table) => `${shown} ${table.title}`, makeTable,
    (section, table) => fillTable(section, table, answer, act));
  if (focused !== document.activeElement && focused.isConnected) {
    focused.focus({ preventScroll: true });
  }
}

function showCharts(charts, nowMs) {
  const chosen = Number(place().query.get("period"));
  const [, period] = PERIODS.find(([, seconds]) => seconds === chosen) || PERIODS.at(-1);
  const lengths = charts.flatMap((chart) =>
    Object.values(chart.lines).map((values) => (values.length - 1) * chart.step_seconds));
  // A period that is longer than the data would show the same as "All".
  const offered = PERIODS.filter(([label, each]) => label === "All" || each < Math.max(0, ...lengths));
  byId("periods").hidden = offered.length < 2;
  const links = offered.map(([label, each]) => [label, linkWith({ period: each }), each === period]);
  fillLinks(byId("periods"), links, "true");
  fill(byId("charts"), charts, (chart) => `${shown} ${chart.title}`, makeChart,
    (figure, chart) => fillChart(figure, chart, nowMs, period));
}

// --- events -------------------------------------------------------------------------------------

async function navigate() {
  const token = /^#enter=(.+)$/.exec(location.hash);
  if (token) await logIn(token[1]);
  if (visited !== subject()) notify("said", "");
  visited = subject();
  byId("filter").value = place().query.get("filter") || "";
  refresh();
}

function search(event) {
  const pages = [...place().query.keys()].filter((parameter) => parameter.startsWith("page."));
  const firstPages = Object.fromEntries(pages.map((parameter) => [parameter, ""]));
  history.replaceState(null, "", linkWith({ ...firstPages, filter: event.target.value }));
  refresh();
}

byId("skip").addEventListener("click", (event) => {
  event.preventDefault();
  byId("main").focus();
});
byId("leave").addEventListener("click", logOut);
byId("search").addEventListener("submit", (event) => event.preventDefault());
byId("filter").addEventListener("input", search);
addEventListener("hashchange", navigate);
document.addEventListener("visibilitychange", () => document.hidden || refresh());
navigate();
