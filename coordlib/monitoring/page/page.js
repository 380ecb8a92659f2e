// Fetches an overview from the server every second, and renders it. See overview.py for its fields.
// Names come from applications, so they are only ever inserted as text, never as HTML.

const REFRESH_MS = 1000;
const TIMEOUT_MS = 10000;
const RATES_MAX = 60; // the number of points in the chart of a rate
const TOKEN_KEY = `coordlib-token ${location.pathname}`;

const $ = (id) => document.getElementById(id);
const rates = { commits: [], aborts: [], entries: [] };
let last = null; // the commit index and the time when the rates were last drawn
let timer = 0;
let round = 0; // counts the calls of refresh, so that an outdated response can be ignored

// Create an element. Falsy children are skipped, so that `condition && child` makes a child optional.
function element(tag, attributes, ...children) {
  const made = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
  made.append(...children.flat().filter(Boolean));
  return made;
}

// Replace only the nodes that differ, so that the selection, the focus and scroll positions are preserved.
function patch(parent, children) {
  children.forEach((child, place) => {
    const old = parent.childNodes[place];
    if (!old) parent.append(child);
    else if (old.cloneNode().isEqualNode(child.cloneNode())) patch(old, [...child.childNodes]);
    else old.replaceWith(child);
  });
  while (parent.childNodes.length > children.length) parent.lastChild.remove();
}

// Allow line breaks only at spaces. Browsers would otherwise also break names at hyphens and slashes.
function words(text) {
  return text.split(/( )/).filter(Boolean).map((word) =>
    word === " " ? new Text(word) : element("span", { class: "word" }, word));
}

// Render a message from the server, formatting text in backticks as code.
function prose(text) {
  return text.split("`").flatMap((part, place) => place % 2 ? element("code", {}, words(part)) : words(part));
}

function say(id, text) {
  patch($(id), prose(text));
}

function facts(values) {
  return Object.entries(values).map(([name, value]) =>
    element("div", {}, element("dt", {}, name), element("dd", {}, value)));
}

function memberCard(member) {
  const percent = Math.round(100 * member.disk_used);
  return element("article", { class: `card member ${member.role.split(",")[0].replace(/[ _]/g, "-")}` },
    element("h3", {}, element("span", { class: "word" }, member.name), element("span", { class: "badge" }, member.role)),
    element("code", { class: "word", title: member.endpoint }, member.endpoint),
    element("dl", {}, facts(member.facts)),
    member.disk_used !== null && element("label", {},
      element("progress", { max: 100, value: percent, class: percent >= 90 ? "degraded" : "" }),
      `${percent}% of the disk used`));
}

function breakButton(table, row) {
  const [name, holder, token] = ["Name", "Holder", ">Token"].map((title) => row[table.columns.indexOf(title)]);
  return element("button", { "data-name": name, "data-holder": holder, "data-token": token }, "Break");
}

// A column whose title begins with ">" is right-aligned.
function tableCard(table, readOnly) {
  const canBreak = table.title === "Locks" && !readOnly;
  const columns = canBreak ? [...table.columns, ">"] : table.columns;
  const titles = columns.map((title) => title.replace(">", ""));
  const line = (tag, cells) => element("tr", {}, cells.map((cell, place) =>
    element(tag, { class: columns[place].startsWith(">") ? "right" : "", "data-title": titles[place] },
      typeof cell === "string" ? words(cell) : cell)));
  const count = table.rows.length;
  const isFiltered = $("prefix").value && columns[0] === "Name";
  return element("section", { class: table.is_problem ? "card degraded" : "card", "aria-label": table.title },
    element("h3", {}, table.title, element("span", { class: "badge" }, `${table.has_more ? "first " : ""}${count}`)),
    count === 0 && element("p", {}, isFiltered ? "No names match the filter." : table.empty),
    count > 0 && element("div", { class: "rows", tabindex: 0 }, element("table", {},
      element("thead", {}, line("th", titles)),
      element("tbody", {}, table.rows.map((row) => line("td", canBreak ? [...row, breakButton(table, row)] : row))))));
}

// An unknown rate is shown as "-".
function drawRate(id, rate) {
  const text = rate?.toLocaleString("en", { maximumFractionDigits: rate < 10 ? 1 : 0 }) ?? "-";
  patch($(id).querySelector("dd"), [new Text(text)]);
  if (rate === undefined) return;
  const history = [...rates[id], rate].slice(-RATES_MAX);
  rates[id] = history;
  if (history.length < 2) return;
  const top = Math.max(1, ...history);
  // The chart is 100 units wide and 40 high. The line keeps a small margin at the top and the bottom.
  const points = history.map((value, place) => {
    const x = 100 * place / (history.length - 1);
    const y = 39 - 37 * value / top;
    return `${x},${y}`;
  }).join(" ");
  $(id).querySelector("polyline").setAttribute("points", points);
  $(id).querySelector("polygon").setAttribute("points", `0,40 ${points} 100,40`);
}

function drawRates(overview) {
  const now = performance.now();
  if (last && now - last.time < REFRESH_MS) return;
  const entries = last?.index ? Math.max(0, overview.commit_index - last.index) * 1000 / (now - last.time) : undefined;
  last = { index: overview.commit_index, time: now };
  drawRate("commits", overview.rates.commits);
  drawRate("aborts", overview.rates.aborts);
  drawRate("entries", entries);
}

function drawHealth(health, notice) {
  say("health", health);
  say("notice", notice);
  $("health").className = `badge ${health}`;
  $("overview").classList.toggle("stale", health === "offline");
  document.title = [$("cluster").textContent, health].filter(Boolean).join(": ");
}

function draw(overview) {
  $("login").hidden = true;
  $("overview").hidden = false;
  say("cluster", overview.cluster);
  say("headline", overview.headline);
  say("footer", `coordlib · ${overview.read_only ? "read-only · " : ""}updated ${new Date().toLocaleTimeString()}`);
  drawHealth(overview.health, "");
  drawRates(overview);
  $("problems").className = `alert ${overview.health}`;
  patch($("problems"), overview.problems.map((text) => element("li", {}, prose(text))));
  patch($("totals"), facts(overview.totals));
  patch($("members"), overview.members.map(memberCard));
  patch($("tables"), overview.tables.map((table) => tableCard(table, overview.read_only)));
}

function askForToken() {
  drawHealth("", sessionStorage.getItem(TOKEN_KEY) ? "The token is wrong." : "");
  sessionStorage.removeItem(TOKEN_KEY);
  $("overview").hidden = true;
  $("login").hidden = false;
  $("token").focus();
}

async function ask(method, path, parameters) {
  const token = sessionStorage.getItem(TOKEN_KEY);
  try {
    const response = await fetch(`${path}?${new URLSearchParams(parameters)}`, {
      method,
      headers: token ? { Authorization: `Bearer ${token}` } : {},
      redirect: "error", // for example to the login page of a proxy
      signal: AbortSignal.timeout(TIMEOUT_MS),
    });
    return { status: response.status, text: await response.text() };
  } catch {
    return { status: 0, text: "The server of this page does not answer. The other members may still be working." };
  }
}

async function refresh() {
  clearTimeout(timer);
  if (document.hidden) return;
  const thisRound = ++round;
  const { status, text } = await ask("GET", "overview", { prefix: $("prefix").value });
  if (thisRound !== round) return; // a newer request is under way
  if (status === 401) return askForToken();
  timer = setTimeout(refresh, REFRESH_MS);
  if (status === 200) draw(JSON.parse(text));
  else drawHealth("offline", text);
}

$("login").addEventListener("submit", (event) => {
  event.preventDefault();
  sessionStorage.setItem(TOKEN_KEY, $("token").value.trim());
  $("login").reset();
  refresh();
});

$("tables").addEventListener("click", async (event) => {
  const { name, holder, token } = event.target.dataset;
  if (!token) return;
  if (!confirm(`Take the lock "${name}" from ${holder}?\n\nThe lock is released once its holders have been notified or their sessions have expired.`)) return;
  const { status, text } = await ask("POST", "break-lock", { name, token });
  if (status !== 200) alert(text);
  refresh();
});

$("prefix").addEventListener("input", refresh);
document.addEventListener("visibilitychange", refresh);
refresh();
