// One function for each part of the page: what it asks for, and how the answers look.

import { figures, filter, graph, h, pager, section, spark, table, to } from "./parts.js";
import { isForward, isSearch, load, remaining } from "./search.js";
import { age, brief, byteRate, bytes, count, hex, json, plural, preview, rate, retention, text, time } from "./words.js";

const link = (href, words) => h("a", { href }, words);
const topicLink = (name) => link(to(["topic", name]), name);
const groupLink = (name) => link(to(["group", name]), name);
const warning = (words) => h("span", { class: "bad" }, words);

// ── Everything ──
// Each new writer of an internal topic skips many offsets, so those do not give its number of records.
const recordCount = (topic, offsets) => (topic.startsWith("__") && offsets > 0 ? "unknown" : count(offsets));

export const overview = {
  title: () => "Overview",
  // A node without a quorum cannot list the groups, but knows which nodes are down.
  load: (_path, _question, ask) => {
    const part = (query) => ask(query).catch((error) => ({ error: error.message }));
    return Promise.all([ask("overview"), ask("topics?sort=in&limit=5"), part("groups?sort=lag&limit=5"), part("queues?limit=50")]);
  },
  show: (_path, _question, [all, busiest, slowest, stored]) => [
    h("h1", { tabindex: "-1" }, "Overview"),
    notices(all),
    failedPipelines(all.pipelines.filter(({ state }) => state === "failed")),
    figures(
      ["Topics", brief(all.topics), plural(all.partitions, "partition")],
      ["Records", brief(all.size.records), all.closed ? `excluding ${plural(all.closed, "topic")} not opened yet` : null],
      ["Size on disk", bytes(all.size.bytes), all.disk.free_bytes === null ? null : `${bytes(all.disk.free_bytes)} free`],
      slowest.error || !all.are_groups_known ? ["Groups", "unknown"] : ["Groups", brief(all.groups), all.groups_behind ? `${count(all.groups_behind)} with lag` : "no lag"],
    ),
    h("div", { class: "graphs" },
      graph("Records in", all.rates.records_in, all.looks, rate(all.rates.records_in_now), rate),
      graph("Bytes in", all.rates.bytes_in, all.looks, byteRate(all.rates.bytes_in_now), byteRate),
      graph("Bytes out", all.rates.bytes_out, all.looks, byteRate(all.rates.bytes_out_now), byteRate)),
    all.cluster && clusterMap(all.cluster),
    all.pipelines.length > 0 && section("Pipelines", pipelineTable(all.pipelines)),
    section("Busiest topics", topicTable(busiest, null, "There are no topics yet.")),
    section("Groups with the highest lag", slowest.error ? warnings([slowest.error]) : groupTable(slowest, null, "There are no consumer groups yet.")),
    all.alerts.length > 0 && section("Alerts", happened(all.alerts)),
    stored.error
      ? section("Queues", warnings([stored.error]))
      : stored.matching > 0 && section("Queues", queueTable(stored.queues, ""), rest(stored.matching, stored.queues)),
    all.memory_topics.length > 0 && section("Memory topics", memoryTable(all.memory_topics)),
    all.ports.length > 0 && section("Kafka listeners", portTable(all.ports)),
    all.client_count > 0 && section("Connected clients", clientTable(all.clients), rest(all.client_count, all.clients)),
  ],
};

const notices = ({ unready }) =>
  unready.length > 0 &&
  h("div", { class: "notice bad", role: "alert" }, h("strong", {}, "The broker is not ready"), h("ul", {}, unready.map((reason) => h("li", {}, reason))));

const happened = (alerts) =>
  h("ol", { class: "events" }, alerts.map(({ at, text, is_good }) => h("li", { class: is_good ? "good" : "bad" }, when(at), " ", text)));

const when = (ms) => h("time", {}, time(ms));

const failedPipelines = (failed) =>
  failed.length > 0 &&
  h("div", { class: "notice bad", role: "alert" },
    h("strong", {}, failed.length === 1 ? "A pipeline has failed" : `${count(failed.length)} pipelines have failed`),
    h("ul", {}, failed.map(({ name, error }) => h("li", {}, `${name}: ${error}`))));

const pipelineTable = (pipelines) =>
  table("Pipelines", [
    { head: "Pipeline", is: "name", cell: ({ name, kind, connector }) => [name, h("small", { class: "detail" }, `${connector} ${kind}`)] },
    { head: "State", is: "name", cell: pipelineState },
    { head: "Records", is: "number", cell: ({ records }) => count(records) },
    { head: "Bytes", is: "number minor", cell: (pipeline) => bytes(pipeline.bytes) },
    { head: "Lag", is: "number", cell: pipelineLag },
    { head: "Retained at source", is: "number minor", cell: ({ retained_bytes }) => (retained_bytes === null ? "" : bytes(retained_bytes)) },
    { head: "Errors", is: "number minor", cell: ({ errors }) => count(errors) },
    { head: "Dead letters", is: "number minor", cell: ({ dead_letters }) => count(dead_letters) },
  ], pipelines, "");

/** The state, with the error or the progress of a snapshot. The reason for a failure is in the notice above the table. */
const pipelineState = ({ state, error, snapshot }) => [
  error === null ? state : warning(state),
  error !== null && state !== "failed" && h("small", { class: "detail" }, error),
  snapshot && snapshotProgress(snapshot),
];

/** The estimate comes from the database's statistics, so a snapshot can have more rows. */
function snapshotProgress({ table: name, rows, estimated_rows }) {
  const hasEstimate = estimated_rows > rows;
  return h("small", { class: "detail" },
    hasEstimate && h("progress", { value: rows, max: estimated_rows, "aria-label": "Snapshot progress" }),
    `snapshot of ${name}: ${hasEstimate ? `${count(rows)} of about ${count(estimated_rows)} rows` : plural(rows, "row")}`);
}

/** A group's total lag, which is only a lower bound while the lag of a partition is unknown. */
function groupLag({ lag, is_lag_partial }) {
  return is_lag_partial ? `≥ ${count(lag)}` : count(lag);
}

/** A sink's lag links to its group, which has the lag of each partition. */
function pipelineLag({ name, kind, lag }) {
  if (lag === null) return "";
  return kind === "sink" ? link(to(["group", `__pipeline.${name}`]), count(lag)) : count(lag);
}

const queueTable = (queues, empty) => [
  warnings(queues.flatMap((it) => it.warnings.map((words) => `${it.name}: ${words}`))),
  table("Queues", [
    { head: "Queue", is: "name", cell: ({ name }) => queueLink(name) },
    ...jobColumns("ready", "running", "waiting", "dead"),
    { head: "Workers", is: "number minor", cell: ({ worker_count }) => known(worker_count) },
    ...(queues.some(({ open, owner }) => !open || owner !== null) ? [{ head: "Owner", cell: queueOwner }] : []),
    { head: "Topics", is: "minor", cell: (it) => topicLinks(it.topics) },
  ], queues, empty),
];

const memoryTable = (topics) =>
  table("Memory topics", [
    { head: "Memory topic", is: "name", cell: ({ topic }) => topic },
    { head: "Sent", is: "number", cell: ({ metrics }) => brief(metrics.sent) },
    { head: "Highest lag", is: "number", cell: ({ metrics }) => count(metrics.depth) },
    { head: "Producers", is: "number minor", cell: ({ metrics }) => count(metrics.producers) },
    { head: "Groups", is: "number minor", cell: ({ metrics }) => count(metrics.groups.length) },
    { head: "Producer blocked time", is: "number minor", cell: ({ metrics }) => (metrics.blocked ? age(metrics.blocked) : "none") },
  ], topics, "");

const portTable = (ports) =>
  table("Kafka listeners", [
    { head: "Address", is: "name", cell: ({ addr }) => addr },
    { head: "Connections", is: "number", cell: ({ metrics }) => count(metrics.connections) },
    { head: "Requests", is: "number", cell: ({ metrics }) => brief(metrics.requests) },
    { head: "Rejected connections", is: "number minor", cell: ({ metrics }) => count(metrics.refused + metrics.denied + metrics.malformed + metrics.late) },
  ], ports, "");

const clientTable = (clients) =>
  table("Connected clients", [
    { head: "Client", is: "name", cell: ({ client_id }) => client_id || h("span", { class: "quiet" }, "no client ID") },
    { head: "User", cell: ({ principal }) => principal.replace(/^User:/, "") },
    { head: "Address", is: "minor", cell: ({ addr }) => addr },
  ], clients, "");

/** How many there are beyond those that are shown. */
const rest = (all, shown) => all > shown.length && h("p", { class: "aside" }, `and ${count(all - shown.length)} more`);

function clusterMap({ node, failure, is_stale, is_short_of_space, warnings, members, shards }) {
  const name = (id) => members.find((member) => member.id === id)?.name ?? `node ${id}`;
  const role = (shard, id) => {
    const behind = shard.behind[id] > 0 && h("small", { class: shard.behind[id] > MUCH ? "bad" : null }, ` lag ${count(shard.behind[id])}`);
    const isDown = members.some((member) => member.id === id && !member.is_up);
    if (isDown && [...shard.voters, ...shard.learners].includes(id)) return h("td", {}, warning("down"));
    if (shard.leader === id) return h("td", { class: "leads" }, "leader", behind);
    if (shard.voters.includes(id) && shard.leader === null) return h("td", {}, id === node ? "voter" : "unknown");
    if (shard.voters.includes(id)) return h("td", {}, shard.in_sync.includes(id) ? "follower" : warning("out of sync"), behind);
    return h("td", {}, shard.learners.includes(id) ? ["learner", behind] : "");
  };
  return section("Cluster",
    failure && h("p", { class: "notice bad", role: "alert" }, `This node is not participating in the cluster: ${failure}`),
    is_stale && !failure && members.length > 0 && h("p", { class: "notice bad", role: "alert" }, "This node cannot reach a quorum. The members and replicas below may be outdated."),
    is_short_of_space && h("p", { class: "notice bad", role: "alert" }, "This node's disk is full. Its replicas are out of sync until space is freed."),
    ...warnings.map((text) => h("p", { class: "notice bad", role: "alert" }, text)),
    members.length === 0 && h("p", { class: "empty" }, "This node is waiting to join the cluster."),
    table("Members", [
      { head: "Node", is: "name", cell: (member) => [member.name, member.id === node && h("small", {}, " this node"), member.is_leaving && warning(" leaving"), !member.is_up && warning(" down")] },
      { head: "Address", is: "minor", cell: ({ address }) => address },
      { head: "Shards led", is: "number", cell: ({ leads }) => (is_stale ? "unknown" : count(leads)) },
    ], members, ""),
    members.length > 0 && h("div", { class: "scroll", tabindex: "0", role: "region", "aria-label": "Replicas of each shard, with their role and lag in Raft log entries" },
      h("table", { class: "map" },
        h("caption", { class: "unseen" }, "Replicas of each shard, with their role and lag in Raft log entries"),
        h("thead", {}, h("tr", {}, h("th", { scope: "col" }, "Shard"), members.map(({ id }) => h("th", { scope: "col" }, name(id))))),
        h("tbody", {}, shards.map((shard, number) => h("tr", {}, h("th", { scope: "row" }, String(number), shard.leader === null && warning(" no leader")), members.map(({ id }) => role(shard, id))))))));
}
/** Decisions that are always on their way somewhere. */
const MUCH = 100;

// ── Topics ──

export const topics = {
  title: () => "Topics",
  asks: (_path, question) => [`topics?${new URLSearchParams(question)}`],
  show: (path, question, [found]) => [
    h("h1", { tabindex: "-1" }, "Topics"),
    filter("Name contains", question),
    topicTable(found, question, question.filter ? "No topic matches this filter." : "There are no topics yet. Create one with `headwater topics create`."),
    pager(path, question, found.matching, found.topics.length),
    h("p", { class: "aside" }, question.own
      ? link(to(path, { ...question, own: undefined, skip: undefined }), "Hide internal topics")
      : link(to(path, { ...question, own: 1, skip: undefined }), "Show internal topics")),
  ],
};

/** How a column is put in order: `true` where it is, and nothing where there is no question to change. */
const order = (path, question, first) => (by) =>
  question && (by === (question.sort ?? first) || to([path], { ...question, sort: by, skip: undefined }));

function topicTable({ topics, looks }, question, empty) {
  const sort = order("topics", question, "name");
  const size = (show) => (topic) => (topic.size ? show(topic.size) : topic.error ? h("span", { class: "bad", title: topic.error }, "cannot be opened") : "…");
  return table("Topics", [
    { head: "Topic", is: "name", sort: sort("name"), cell: (topic) => [topicLink(topic.name), topic.fenced > 0 && warning(` ${plural(topic.fenced, "partition")} failed`)] },
    { head: "Partitions", is: "number minor", sort: sort("partitions"), cell: ({ partitions }) => count(partitions) },
    { head: "Records", is: "number", sort: sort("records"), cell: (it) => size(({ records }) => recordCount(it.name, records))(it) },
    { head: "Size", is: "number", sort: sort("bytes"), cell: size((all) => bytes(all.bytes)) },
    { head: "In", is: "number flow minor", sort: sort("in"), cell: ({ name, rates }) => flow(`Bytes into ${name}`, rates.bytes_in, looks, rates.bytes_in_now) },
    { head: "Out", is: "number flow minor", sort: sort("out"), cell: ({ name, rates }) => flow(`Bytes out of ${name}`, rates.bytes_out, looks, rates.bytes_out_now) },
    { head: "Retention", is: "minor", cell: ({ settings }) => retention(settings) },
  ], topics, empty);
}

const flow = (said, values, looks, now) =>
  values.length ? [spark(values, looks, `${said}: ${byteRate(now)} now`), byteRate(now)] : h("span", { class: "quiet" }, "–");

export const topic = {
  title: ([, name]) => name,
  asks: ([, name], question) => [`topic?${new URLSearchParams({ ...question, name })}`],
  show: (path, question, [it]) => [
    crumbs(link("#/topics", "Topics")),
    h("h1", { tabindex: "-1" }, it.name),
    figures(
      ["Records", recordCount(it.name, it.size.records)],
      ["Size on disk", bytes(it.size.bytes)],
      ["Partitions", count(it.partition_count || it.settings.partitions || 0)],
      ["Retention", retention(it.settings)],
    ),
    it.is_readable && h("p", {}, h("a", { class: "button main", href: to(["records", it.name]) }, "Browse records")),
    h("div", { class: "graphs" },
      graph("Records in", it.rates.records_in, it.looks, rate(it.rates.records_in_now), rate),
      graph("Bytes in", it.rates.bytes_in, it.looks, byteRate(it.rates.bytes_in_now), byteRate),
      graph("Bytes out", it.rates.bytes_out, it.looks, byteRate(it.rates.bytes_out_now), byteRate)),
    section("Partitions",
      table("Partitions", [
        { head: "Partition", is: "name", cell: ({ partition, is_fenced }) => [it.is_readable ? link(to(["records", it.name], { partition }), String(partition)) : String(partition), is_fenced && warning(" failed: rejects writes")] },
        { head: "Log start offset", is: "number", cell: ({ start }) => count(start) },
        { head: "Log end offset", is: "number", cell: ({ end }) => count(end) },
        { head: "Unflushed records", is: "number minor", cell: ({ end, durable_end }) => count(Math.max(0, end - durable_end)) },
        { head: "Size", is: "number", cell: (partition) => bytes(partition.bytes) },
        { head: "Segments", is: "number minor", cell: ({ segments }) => count(segments) },
        ...(it.is_replicated ? [{ head: "Leader", cell: ({ leader }) => leader ?? warning("none") }] : []),
      ], it.partitions, "This topic has not been opened since the broker started."),
      pager(path, question, it.partition_count, it.partitions.length)),
    section("Consumer groups",
      table("Consumer groups of this topic", [
        { head: "Group", is: "name", cell: ({ name }) => groupLink(name) },
        { head: "Members", is: "number", cell: ({ members }) => count(members) },
        { head: "Lag", is: "number", cell: ({ lag }) => count(lag) },
        { head: "Oldest unread", is: "number", cell: ({ oldest_unread_age }) => age(oldest_unread_age) },
      ], it.are_groups_known ? it.groups : [], it.are_groups_known ? "No consumer group reads this topic." : "The groups are unknown, because this node cannot ask their coordinator."),
      it.are_groups_known && rest(it.group_count, it.groups)),
    Object.keys(it.settings).length > 0 && section("Settings", h("dl", { class: "settings" }, Object.entries(it.settings).map(([name, value]) => h("div", {}, h("dt", {}, name), h("dd", {}, value))))),
  ],
};

const crumbs = (...links) => h("nav", { class: "crumbs", "aria-label": "Breadcrumb" }, links.map((it) => [it, " / "]));

// ── Records ──

export const records = {
  title: ([, name]) => `Records of ${name}`,
  load: async ([, topic], question, ask) => [await load(topic, question, ask)],
  /** Only the end moves. */
  isLive: (_path, question) => !isSearch(question) && isAtEnd(question),
  isBusy: ([found]) => found.status === "running",
  show: (path, question, [found]) => {
    const [, topic] = path;
    const [first, last] = found.partitions;
    const at = (place) => to(path, { partition: question.partition, key: question.key, text: question.text, hex: question.hex, ...place });
    const go = (words, place, is) => (is ? h("a", { class: "button", href: at(place) }, words) : h("span", { class: "button", "aria-disabled": "true" }, words));
    const steps = (label) => h("nav", { class: "pager", "aria-label": label },
      go("Oldest", { from: 0 }, found.older > 0),
      go("Older", { older_than: found.from }, found.older > 0),
      h("span", {}, `${count(found.older)} older, ${count(found.newer)} newer offsets`),
      go("Newer", { newer_than: found.to }, found.newer > 0),
      go("Newest", {}, found.newer > 0 || !isAtEnd(question)));
    return [
      crumbs(link("#/topics", "Topics"), topicLink(topic)),
      h("h1", { tabindex: "-1" }, "Records"),
      recordControls(question, found),
      otherPartitions(found, (partition) => at({ partition })),
      isSearch(question) && searchProgress(question, found),
      steps("Older and newer records"),
      [...found.unavailable, ...found.damage].map((words) => h("p", { class: "notice bad" }, words)),
      table(first === last ? `Records of partition ${first}` : `Records of partitions ${first} to ${last}`, [
        { head: "Offset", is: "number", cell: ({ partition, offset }) => link(to(["record", topic, partition, offset]), count(offset)) },
        ...(first === last ? [] : [{ head: "Partition", is: "number", cell: ({ partition }) => String(partition) }]),
        { head: "Timestamp", is: "minor", cell: ({ timestamp }) => when(timestamp) },
        { head: "Key", is: "bytes", cell: ({ key }) => cut(key, "no key") },
        { head: "Value", is: "wide", cell: ({ value }) => cut(value, "tombstone") },
        { head: "Headers", is: "number minor", cell: ({ header_count }) => (header_count ? count(header_count) : "") },
      ], found.records, noRecords(question, found)),
      found.records.length > 10 && steps("Older and newer records, below the table"),
    ];
  },
};

const isAtEnd = ({ from, before, time, older_than, newer_than }) => (from ?? before ?? time ?? older_than ?? newer_than) === undefined;

function recordControls(question, { partitions: [first, last], partition_count }) {
  const field = (name, type, more) => h("input", { name, type, value: question[name] ?? "", autocomplete: "off", spellcheck: "false", ...more });
  const option = (value, words) => h("option", { value, selected: value === (question.partition ?? "") }, words);
  const isListed = partition_count <= 200 && (first === last || !question.partition);
  return h("form", { class: "controls", role: "search" },
    h("label", {}, "Partition", isListed
      ? h("select", { name: "partition" }, option("", "All"), Array.from({ length: partition_count }, (_, number) => option(String(number), String(number))))
      : field("partition", "text", { placeholder: `${first}-${last}`, size: 10 })),
    h("label", {}, "Key is", field("key", "text", { size: 12 })),
    h("label", {}, "Contains text", field("text", "text", { size: 18 })),
    h("label", { class: "check" }, h("input", { name: "hex", type: "checkbox", value: 1, checked: Boolean(question.hex) }), "Hex"),
    h("label", {}, "From offset", field("from", "number", { min: 0, placeholder: "newest" })),
    h("label", {}, `or from time (${Intl.DateTimeFormat().resolvedOptions().timeZone})`, h("input", { name: "when", type: "datetime-local", step: 1, value: question.time ? time(Number(question.time)).slice(0, 19).replace(" ", "T") : "" })),
    h("button", {}, "Show"));
}

/** Says that the view has only a range of the topic's partitions, and links to the next range. */
function otherPartitions({ partitions: [first, last], partition_count }, address) {
  const size = last - first + 1;
  if (size === 1 || size === partition_count) return null;
  const next = (last + 1) % partition_count;
  const range = `${next}-${Math.min(next + size, partition_count) - 1}`;
  return h("p", { class: "aside" }, `This view has partitions ${first}-${last} of ${count(partition_count)}. `, link(address(range), `Go to partitions ${range}`));
}

function searchProgress(question, found) {
  const total = found.covered + remaining(question, found);
  const verb = { running: "Searching", paused: "Paused", complete: found.covered < total ? "The page is full" : "Finished" }[found.status];
  return h("div", { class: "search" },
    h("progress", { value: total ? found.covered : 1, max: total || 1, "aria-label": "Search progress" }),
    h("span", { role: "status", "aria-busy": String(found.status === "running") },
      `${verb}: ${plural(found.records.length, "match", "matches")} in ${count(found.covered)} of ${plural(total, "offset")}, going ${isForward(question) ? "forward" : "back"} in time`),
    found.status !== "complete" && h("button", { type: "button", id: "pause" }, found.status === "running" ? "Pause" : "Continue"),
    found.error && h("span", { class: "bad", role: "alert" }, found.error));
}

function noRecords(question, { older, covered, newer, status }) {
  if (older + covered + newer === 0) return "There are no records.";
  if (isSearch(question)) return status === "complete" ? "No record in this range matches." : "No record has matched so far.";
  return "There are no records in this range. Try older or newer offsets.";
}

const cut = (part, none) => (part ? h("code", {}, preview(part)) : h("span", { class: "quiet" }, none));

export const record = {
  title: ([, topic, , offset]) => `Record ${offset} of ${topic}`,
  asks: ([, topic, partition, offset]) => [`record?${new URLSearchParams({ topic, partition, offset })}`],
  isLive: () => false,
  show: (path, question, [it]) => {
    const [, topic, partition, offset] = path;
    return [
      crumbs(link("#/topics", "Topics"), topicLink(topic), link(to(["records", topic], { partition, from: offset }), "Records")),
      h("h1", { tabindex: "-1" }, `Record ${count(Number(offset))}`),
      figures(["Partition", partition], ["Timestamp", ...time(it.timestamp).split(/ (.*)/, 2)], ["Key", it.key ? bytes(it.key.len) : "none"], ["Value", it.value ? bytes(it.value.len) : "tombstone"]),
      it.key && section("Key", whole(it.key, path, question, "key")),
      section("Value",
        it.value ? whole(it.value, path, question, "value") : h("p", { class: "empty" }, "This record is a tombstone: it has no value and marks its key as deleted."),
        it.value && h("p", { class: "aside" }, link(`api/value?${new URLSearchParams({ topic, partition, offset })}`, "Download the value"))),
      section("Headers",
        table("Headers", [
          { head: "Name", is: "bytes", cell: ({ name }) => h("code", {}, text(name) ?? preview(name)) },
          { head: "Value", is: "whole", cell: ({ value }) => (value ? h("code", {}, text(value) ?? preview(value)) : h("span", { class: "quiet" }, "null")) },
        ], it.headers, "This record has no headers."),
        rest(it.header_count, it.headers)),
    ];
  },
};

/** Bytes in the form that was chosen, or the most readable one. */
function whole(part, path, question, name) {
  const forms = { json: json(part), text: text(part), hex: hex(part) };
  const chosen = forms[question[name]] ? question[name] : Object.keys(forms).find((form) => forms[form] !== null);
  const titles = { json: "JSON", text: "Text", hex: "Hex" };
  const shown = Math.min(part.len, 1 << 20);
  return [
    h("nav", { class: "forms", "aria-label": `Format of the ${name}` }, Object.entries(forms).filter(([, words]) => words !== null).map(([form]) =>
      h("a", { href: to(path, { ...question, [name]: form }), "aria-current": form === chosen ? "true" : null }, titles[form]))),
    h("pre", { tabindex: "0" }, forms[chosen]),
    shown < part.len && h("p", { class: "aside" }, `Showing the first ${bytes(shown)} of ${bytes(part.len)}.`),
  ];
}

// ── Groups ──

export const groups = {
  title: () => "Groups",
  asks: (_path, question) => [`groups?${new URLSearchParams(question)}`],
  show: (path, question, [found]) => [
    h("h1", { tabindex: "-1" }, "Groups"),
    filter("Name contains", question),
    groupTable(found, question, question.filter ? "No group matches this filter." : "There are no consumer groups yet."),
    pager(path, question, found.matching, found.groups.length),
  ],
};

function groupTable({ groups }, question, empty) {
  const sort = order("groups", question, "lag");
  return table("Groups", [
    { head: "Group", is: "name", sort: sort("name"), cell: ({ name }) => groupLink(name) },
    { head: "State", is: "minor", cell: ({ state }) => STATES[state] },
    { head: "Members", is: "number minor", sort: sort("members"), cell: ({ members }) => count(members) },
    { head: "Lag", is: "number", sort: sort("lag"), cell: groupLag },
    { head: "Oldest unread", is: "number", sort: sort("age"), cell: ({ oldest_unread_age }) => age(oldest_unread_age) },
    { head: "Topics", is: "minor", cell: (group) => [group.topics.map((name, at) => [at > 0 && ", ", topicLink(name)]), group.topic_count > group.topics.length && ` and ${group.topic_count - group.topics.length} more`] },
  ], groups, empty);
}

const STATES = { Empty: "Empty", Rebalancing: "Rebalancing", Stable: "Stable" };

export const group = {
  title: ([, name]) => name,
  asks: ([, name], question) => [`group?${new URLSearchParams({ ...question, name })}`],
  show: (path, question, [it]) => [
    crumbs(link("#/groups", "Groups")),
    h("h1", { tabindex: "-1" }, it.name),
    figures(["Lag", groupLag(it), it.lag === 1 ? "record" : "records"], ["Oldest unread", age(it.oldest_unread_age) || "none"], ["State", STATES[it.state]], ["Generation", count(it.generation)]),
    section("Partitions",
      table("Lag by partition", [
        { head: "Partition", is: "name", cell: ({ partition }) => link(to(["topic", partition.topic]), `${partition.topic}-${partition.partition}`) },
        { head: "Next offset", is: "number", cell: ({ partition, offset, is_beyond_end }) => (is_beyond_end ? `${count(offset)}, beyond the log end` : link(to(["records", partition.topic], { partition: partition.partition, from: offset }), count(offset))) },
        { head: "Lag", is: "number", cell: ({ lag }) => (lag === null ? "…" : count(lag)) },
        { head: "Oldest unread", is: "number", cell: ({ oldest_unread_age }) => age(oldest_unread_age) },
        { head: "Assigned to", is: "minor id", cell: ({ member }) => member ?? h("span", { class: "quiet" }, "unassigned") },
      ], it.partitions, "This group has no committed offsets."),
      pager(path, question, it.partition_count, it.partitions.length)),
    section("Members",
      table("Members", [
        { head: "Member", is: "name id", cell: ({ id, instance }) => [instance && [h("strong", {}, instance), " "], id] },
        { head: "Last poll", is: "number", cell: ({ idle, is_away }) => (idle === null ? (is_away ? "disconnected" : "unknown") : idle < 1 ? "now" : `${age(idle)} ago`) },
        { head: "Partitions", is: "minor", cell: (member) => [member.partitions.join(", "), member.partition_count > member.partitions.length && ` and ${member.partition_count - member.partitions.length} more`] },
      ], it.members, it.worker_count > 0 ? `This group is a queue. Workers: ${count(it.worker_count)}.` : "This group has no members."),
      rest(it.member_count - it.worker_count, it.members)),
  ],
};

// ── Queues ──

const queueLink = (name) => link(to(["queue", name]), name);
/** A number of jobs or workers, which the broker may not know. */
const known = (number) => (number === null ? "unknown" : count(number));
/** The node that has a queue open. A standalone broker has no name. */
const queueOwner = ({ open, owner }) => owner ?? (open === null ? "unknown" : open ? "this broker" : "none");
const JOB_STATES = { ready: "Ready", running: "Running", waiting: "Waiting", dead: "Dead" };
const jobColumns = (...states) => states.map((state) => ({ head: JOB_STATES[state], is: "number", cell: (row) => known(row[state]) }));
const topicLinks = (names) => names.map((name, at) => [at > 0 && ", ", topicLink(name)]);
const warnings = (sentences) => sentences.map((words) => h("p", { class: "notice" }, words));

const channelBacklog = ({ in_memory, on_disk, oldest_age, dropped }) =>
  section("Channel",
    figures(
      ["In memory", plural(in_memory.values, "value"), bytes(in_memory.bytes)],
      ["On disk", plural(on_disk.values, "value"), bytes(on_disk.bytes)],
      ["Oldest value", oldest_age === null ? "none" : age(oldest_age)],
      ["Dropped", count(dropped), "since the queue was opened"],
    ),
    in_memory.values > 0 && h("p", { class: "aside" }, "The rest of this page shows only the values that have been written."),
  );

export const queues = {
  title: () => "Queues",
  asks: (_path, question) => [`queues?${new URLSearchParams(question)}`],
  show: (path, question, [found]) => [
    h("h1", { tabindex: "-1" }, "Queues"),
    filter("Name contains", question),
    queueTable(found.queues, question.filter ? "No queue matches this filter." : "There are no queues yet."),
    pager(path, question, found.matching, found.queues.length),
  ],
};

export const queue = {
  title: ([, name]) => name,
  // A user who may not read the jobs still sees the figures.
  load: ([, name], question, ask) => {
    const query = new URLSearchParams({ ...question, name });
    return Promise.all([ask(`queue?${query}`), ask(`jobs?${query}`).catch((error) => ({ error: error.message }))]);
  },
  show: (path, question, [it, sample]) => {
    const state = question.state ?? "ready";
    return [
      crumbs(link("#/queues", "Queues")),
      h("h1", { tabindex: "-1" }, it.name),
      warnings(it.warnings),
      figures(["Lag", known(it.lag), "unfinished jobs"], ...Object.entries(JOB_STATES).map(([name, title]) => [title, known(it[name])]), ["Owner", queueOwner(it), it.open === false ? "the queue is not open" : null]),
      it.backlog && channelBacklog(it.backlog),
      h("p", { class: "aside" }, it.dead_letter_topics.length ? ["Dead letters go to ", topicLinks(it.dead_letter_topics), "."] : "This queue has no dead-letter topic."),
      section("Workers",
        table("Workers", [
          { head: "Worker", is: "name id", cell: ({ name }) => name },
          { head: "Type", cell: ({ type }) => type },
          ...jobColumns("running"),
          { head: "Concurrency", is: "number", cell: ({ concurrency }) => (concurrency === null ? "" : count(concurrency)) },
        ], it.workers, it.worker_count === null ? "The workers are unknown." : "This queue has no workers."),
        rest(it.worker_count, it.workers)),
      section("Jobs",
        h("nav", { class: "forms", "aria-label": "State of the jobs" }, Object.entries(JOB_STATES).map(([name, title]) =>
          h("a", { href: to(path, { ...question, state: name }), "aria-current": name === state ? "true" : null }, title))),
        sample.error
          ? h("p", { class: "notice bad" }, sample.error)
          : [warnings(sample.warnings), jobTable(sample.jobs, state, sample.warnings.length === 0), rest(it[state], sample.jobs)]),
      section("Partitions",
        table("Jobs by partition", [
          { head: "Partition", is: "name", cell: ({ topic, partition }) => link(to(["topic", topic]), `${topic}-${partition}`) },
          ...jobColumns("ready", "running", "waiting"),
        ], it.partitions, "This queue has not read a topic yet."),
        pager(path, question, it.partition_count, it.partitions.length)),
    ];
  },
};

const jobTable = (jobs, state, isComplete) =>
  table("Jobs", [
    { head: "Record", is: "name", cell: ({ topic, partition, offset }) => link(to(["record", topic, partition, offset]), `${topic}-${partition} at ${count(offset)}`) },
    state === "waiting"
      ? { head: "Due", cell: ({ due }) => (due === null ? "unknown" : when(due)) }
      : { head: "Timestamp", is: "minor", cell: ({ timestamp }) => when(timestamp) },
    { head: "Deliveries", is: "number minor", cell: ({ deliveries }) => count(deliveries) },
    state === "dead"
      ? { head: "Reason", cell: ({ reason_text, error }) => [reason_text, error !== null && h("small", { class: "detail error" }, error.slice(0, 300))] }
      : { head: "Priority", is: "number minor", cell: ({ priority }) => count(priority) },
    ...(state === "dead" ? [{ head: "Job", is: "id", cell: ({ position }) => position.slice(0, 300) }] : []),
    ...(jobs.some(({ id }) => id !== null) ? [{ head: "ID", is: "id", cell: ({ id }) => id?.slice(0, 100) ?? "" }] : []),
    ...(state !== "dead" && jobs.some(({ error }) => error !== null)
      ? [{ head: "Last error", cell: ({ error }) => (error === null ? "" : h("small", { class: "detail error" }, error.slice(0, 300))) }]
      : []),
    { head: "Value", is: "wide", cell: ({ value }) => cut(value, "tombstone") },
  ], jobs, isComplete ? `There are no ${state} jobs.` : `No ${state} job was found.`);
