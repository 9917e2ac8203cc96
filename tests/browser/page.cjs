// A visitor of the live page, who looks whether it shows what is there: run by `run`, which says where it is.

const { readFileSync, writeSync } = require("node:fs");
const { execFileSync } = require("node:child_process");
const { createInterface } = require("node:readline");
const { connect } = require("node:net");
const { chromium } = require("playwright-core");
const axe = readFileSync(require.resolve("axe-core/axe.min.js"), "utf8");

const { PAGE, HEADWATER, EVIL, SCREENSHOTS } = process.env;
let broker = process.env.BROKER;
const lines = createInterface({ input: process.stdin })[Symbol.asyncIterator]();
const say = (words) => writeSync(1, `${words}\n`);

/** Has the one who has started this do something, and gives what they say of it. */
async function tell(words) {
  say(words);
  return (await lines.next()).value;
}

function check(what, is, wanted) {
  const [left, right] = [is, wanted].map((value) => JSON.stringify(value));
  if (left !== right) throw new Error(`${what}: ${left}, and not ${right}`);
  say(`ok ${what}`);
}

async function visit(browser, look) {
  const context = await browser.newContext({ viewport: { width: 1280, height: 800 }, timezoneId: "UTC", ...look });
  const page = await context.newPage();
  const wrong = [];
  page.setDefaultTimeout(15_000);
  page.on("dialog", (dialog) => (wrong.push(`a record was run: ${dialog.message()}`), dialog.dismiss()));
  page.on("pageerror", (error) => wrong.push(`an error: ${error.stack}`));
  page.on("console", (message) => message.type() === "error" && !/ERR_(CONNECTION|EMPTY|SOCKET)/.test(message.text()) && wrong.push(`on the console: ${message.text()}`));
  page.on("request", (request) => request.url().startsWith(PAGE) || wrong.push(`asked elsewhere: ${request.url()}`));
  await page.goto(PAGE);
  return { page, wrong };
}

const heading = (page, words) => page.getByRole("heading", { level: 1, name: words, exact: true }).waitFor();
const rows = (page, name) => page.getByRole("table", { name }).locator("tbody tr");

/** What a machine can tell of who cannot read, see or click. */
async function accessible(page, where) {
  await page.evaluate(axe);
  const { violations } = await page.evaluate(() => globalThis.axe.run());
  const told = violations.map(({ id, nodes }) => `${id}: ${nodes.slice(0, 3).map(({ html }) => html.slice(0, 200)).join(" ")}`);
  check(`${where} can be used by everybody`, told, []);
}

async function shoot(page, name) {
  if (SCREENSHOTS) await page.screenshot({ path: `${SCREENSHOTS}/${name}.png`, fullPage: true });
}

async function clickThrough(page) {
  await heading(page, "Overview");
  await page.getByText("Live", { exact: true }).waitFor();
  await accessible(page, "the overview");
  await page.getByRole("navigation", { name: "Sections" }).getByRole("link", { name: "Topics" }).click();
  await heading(page, "Topics");
  check("topics are listed", await rows(page, "Topics").locator("th").allTextContents(), ["flights", "hostile"]);
  await page.getByLabel("Name contains").pressSequentially("FLI");
  await page.getByRole("link", { name: "hostile" }).waitFor({ state: "detached" });
  check("what is typed stays", await page.getByLabel("Name contains").inputValue(), "FLI");
  check("records are counted", await rows(page, "Topics").locator("td").nth(1).textContent(), "20,013");
  await accessible(page, "the table of topics");

  await page.getByRole("link", { name: "flights" }).click();
  await heading(page, "flights");
  check("there are four partitions", await rows(page, "Partitions").count(), 4);
  check("the group is 8,013 behind", await rows(page, "Consumer groups of this topic").locator("td").nth(1).textContent(), "8,013");
  await accessible(page, "a topic");
  await page.getByRole("link", { name: "Browse records" }).click();
  await heading(page, "Records");
  const list = rows(page, /^Records of partition/);
  const older = (offsets) => page.getByText(new RegExp(`^${offsets} older`)).first().waitFor();
  await older("19,963");
  const newest = await list.allTextContents();
  check("partitions are merged", new Set(await list.locator("td:nth-child(2)").allTextContents()).size > 1, true);
  await page.getByRole("link", { name: "Older" }).first().click();
  await older("19,913");
  await page.getByRole("link", { name: "Newer" }).first().click();
  await older("19,963");
  check("paging back and forth returns to the same records", (await list.allTextContents()).sort(), newest.sort());
  await page.getByRole("combobox", { name: "Partition" }).selectOption("0");
  await page.getByLabel("or from time").fill("2013-01-20T00:00:00");
  await page.getByRole("button", { name: "Show" }).click();
  await page.getByText(/^2013-01-20 [\d:.]+ UTC$/).first().waitFor();
  await accessible(page, "records");
  await list.first().getByRole("link").click();
  await page.getByText(/"carrier": "[A-Z0-9]{2}",\n/).waitFor();
  await page.getByRole("navigation", { name: "Format of the value" }).getByRole("link", { name: "Hex" }).click();
  await page.getByText(/^00000000 {2}7b 22 79 65 61 72/).waitFor();
  await accessible(page, "a record");

  await page.getByRole("navigation", { name: "Sections" }).getByRole("link", { name: "Groups" }).click();
  await page.getByRole("link", { name: "screens" }).click();
  await heading(page, "screens");
  check("it is behind in four partitions", await rows(page, "Lag by partition").count(), 4);
  await accessible(page, "a group");
}

/** Names and bytes are shown as they are. Whatever is run is heard of by `visit`. */
async function provoke(page) {
  // Kafka's clients call themselves what they like.
  const client = connect(Number(broker.split(":").at(-1)), "127.0.0.1");
  const head = Buffer.alloc(14);
  [10 + EVIL.length, 18 << 16, 1].forEach((number, at) => head.writeInt32BE(number, 4 * at)); // length; ApiVersions, version 0; id
  head.writeInt16BE(EVIL.length, 12);
  client.write(Buffer.concat([head, Buffer.from(EVIL)]));
  await page.goto(PAGE);
  await rows(page, "Connected clients").getByText(EVIL, { exact: true }).waitFor();
  client.destroy();
  await page.goto(`${PAGE}#/record/hostile/0/0`);
  await heading(page, "Record 0");
  check("markup stays text", await page.getByText(EVIL, { exact: true }).count(), 3);
  check("no element came of it", await page.locator("main img, main script").count(), 0);
  await page.goto(`${PAGE}#/record/hostile/0/1`);
  await heading(page, "Record 1");
  for (const nowhere of ["#/topic/nowhere", "#/record/hostile/0/77", "#/constructor", "#/%E0%A4%A", "#/records/hostile?from=x"]) {
    await page.goto(PAGE + nowhere);
    await page.getByRole("link", { name: "Back to the overview" }).waitFor();
  }
}

/** Searches by key and by text, and pauses a search that takes several requests. */
async function search(page) {
  const find = async (label, term) => {
    await page.getByLabel(label).fill(term);
    await page.getByRole("button", { name: "Show" }).click();
  };
  await page.goto(`${PAGE}#/records/flights`);
  await find("Key is", "UA");
  await page.getByText(/^The page is full: 50 matches/).waitFor();
  check("every match has the key", [...new Set(await rows(page, /^Records of/).locator("td.bytes").allTextContents())], ["UA"]);
  await accessible(page, "a search");
  await shoot(page, "search");

  // A limit of one record makes the first request return early, and the second is held until the search is paused.
  const held = [];
  await page.route(/api\/browse.*older_than/, (route) => held.push(route));
  await page.goto(`${PAGE}#/records/flights?key=AA&limit=1`);
  await page.getByRole("button", { name: "Pause" }).click();
  await page.getByText(/^Paused: 1 match in/).waitFor();
  await page.unroute(/api\/browse.*older_than/);
  await page.getByRole("button", { name: "Continue" }).click();
  await page.getByText(/^The page is full: 50 matches/).waitFor();
  check("no match is repeated", new Set(await rows(page, /^Records of/).allTextContents()).size, 50);

  await page.goto(`${PAGE}#/records/flights?text=no+such+text`);
  await page.getByText(/^Finished: 0 matches in 20,013 of 20,013 offsets/).waitFor();
  await page.goto(`${PAGE}#/records/hostile`);
  await page.getByRole("table", { name: "Records of partition 0" }).waitFor();
  await find("Contains text", EVIL.toUpperCase());
  await page.getByText(/^Finished: 1 match in/).waitFor();
  check("a search term stays text", await page.locator("main img, main script").count(), 0);
}

/** Checks that a failed pipeline is announced with its error as text, and that a sink's lag leads to its group. */
async function pipelines(page) {
  await page.goto(PAGE);
  const notice = page.getByRole("alert").filter({ hasText: "A pipeline has failed" });
  check("a failed pipeline shows its error", (await notice.textContent()).includes(EVIL), true);
  check("the error is not markup", await page.locator("main img, main script").count(), 0);
  check("pipelines have a state", await rows(page, "Pipelines").locator("td:nth-child(2)").allTextContents(), ["running", "failed"]);
  await rows(page, "Pipelines").first().getByRole("link").click();
  await heading(page, "__pipeline.archive");
}

/** What happens is shown, and when the broker goes and comes back. */
async function wait(page) {
  await page.goto(`${PAGE}#/topic/hostile`);
  const end = rows(page, "Partitions").locator("td").nth(1);
  const before = Number(await end.textContent());
  execFileSync(HEADWATER, ["produce", "hostile", "one more", "--broker", broker]);
  await end.getByText(String(before + 1)).waitFor();
  await tell("stop");
  await page.getByText("Cannot reach the broker; retrying").waitFor();
  broker = await tell("start");
  await page.getByText("Live", { exact: true }).waitFor();
}

async function phone(page) {
  for (const [name, place] of Object.entries({ overview: "", topics: "#/topics", topic: "#/topic/flights", records: "#/records/flights", record: "#/record/flights/0/7", group: "#/group/screens" })) {
    await page.goto(PAGE + place);
    await page.getByRole("heading", { level: 1 }).waitFor();
    await page.waitForFunction((place) => location.hash === place && document.title !== "Headwater", place);
    await page.waitForTimeout(300);
    check(`${name} fits a phone`, await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth), true);
    await shoot(page, `phone-${name}`);
  }
}

async function album(browser, colorScheme) {
  const { page } = await visit(browser, { colorScheme });
  await page.waitForTimeout(SCREENSHOTS ? 8000 : 0);
  for (const [name, place] of Object.entries({ overview: "", topics: "#/topics", topic: "#/topic/flights", records: "#/records/flights", record: "#/record/flights/0/7", binary: "#/record/hostile/0/1", groups: "#/groups", group: "#/group/screens" })) {
    await page.goto(PAGE + place);
    await page.waitForTimeout(600);
    await shoot(page, `${colorScheme}-${name}`);
  }
}

(async () => {
  const quiet = ["--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking", "--disable-component-update", "--disable-sync"];
  const browser = await chromium.launch({ executablePath: "/usr/bin/chromium", args: [...quiet, ...(process.getuid() === 0 ? ["--no-sandbox"] : [])] });
  try {
    const { page, wrong } = await visit(browser, { colorScheme: "light" });
    await clickThrough(page);
    await search(page);
    await provoke(page);
    await pipelines(page);
    await wait(page);
    check("nothing went wrong on the way", wrong.filter((words) => !/status of 40/.test(words)), []);
    const dark = await visit(browser, { colorScheme: "dark" });
    await clickThrough(dark.page);
    const small = await visit(browser, { colorScheme: "light", viewport: { width: 360, height: 740 }, hasTouch: true, isMobile: true });
    await phone(small.page);
    if (SCREENSHOTS) for (const scheme of ["light", "dark"]) await album(browser, scheme);
    say("the page is as it should be");
  } finally {
    await browser.close();
  }
  process.exit(0);
})().catch((error) => {
  console.error(error);
  process.exit(1);
});
