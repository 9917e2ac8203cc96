//! The notes that `--help` and the man pages show after a command's options: edge cases, permissions and JSON fields.
//!
//! Each paragraph is one line of the string, so that clap can wrap it to the terminal's width. A constant without a
//! comment belongs to the command that it is named after.

/// The rules that several commands share, for `headwater --help`.
pub(crate) const OVERVIEW: &str = "\
Directory or broker:
  With --dir, a command other than the reading ones below locks the directory and runs a broker of its own, so it \
  fails with exit code 4 while another broker or command has the lock. ACLs and quotas do not apply: file permissions \
  are the only access control. Alerts from recovery go to stderr, in lines that start with `alert`.

  Only `topics create`, `import`, `acls add`, `users add`, `quotas set` and `perf` create a missing directory, and \
  only they run retention and offset expiry. Other commands fail with exit code 3 if it is missing.

  The variable HEADWATER_BROKER stands in for --broker unless --dir or --broker is given.

  With --broker, a command is a Kafka client, and every command except `cluster` retries for 30 seconds after a node \
  failure or leader change. The broker must speak the protocol of Apache Kafka 2.1 or later. `quotas` needs 2.6, \
  `users` 2.7, `transactions` 3.0, and the offsets of share groups 4.1. `queues` needs Headwater. An error about \
  corrupt records names only the partition; with --dir it names the file and the offsets.

  --on-damage and --min-free-bytes apply only to a directory, and the TLS and authentication options only to a \
  broker. The variable SSL_CERT_FILE replaces the system's CA bundle. No option takes a password, because other users \
  can see the arguments of a process.

Reading a directory that is in use:
  `dump`, `verify`, `backup`, and `consume` with --follow or --timeout-ms but without --group never take the lock. \
  `export`, `topics list`, `topics describe` and any other `consume` without --group take it only in these cases:

  - A partition needs recovery: it was open at a power loss, has failed, or its control file or last segment is \
  missing or unusable. Outside Linux, any crash of the broker counts. The command recovers the topic and releases the \
  lock before it reads. If the directory is in use or read-only, it reads the files as they are.
  - With `--on-damage skip`, the command holds the lock until it ends. If the directory is in use or read-only, it \
  skips and reports corrupt ranges without the lock.
  - With `--on-damage quarantine`, the command holds the lock until it ends, and fails if it cannot. With --follow or \
  --timeout-ms, this policy gives exit code 2.

  `groups describe`, `queues list`, `queues describe` and `queues peek` lock a free directory. If it is in use, \
  read-only or a cluster node's, they read its files, which do not show members, workers or running jobs, nor \
  partitions that the node does not store. These are `?` in a table and null in JSON. A job that may be running \
  counts in the lag, but not as ready.

  The directory of a cluster node can only be read. It has the records that this node has applied, which can be \
  behind the leader. `topics describe` shows no leaders or replicas. For a partition that the node does not store, it \
  shows no offsets, `topics list` prints a warning, and `consume` and `export` fail unless -p selects other \
  partitions.

Positions, durations and sizes:
  A position is an offset, `earliest` (also `beginning` or `start`), `latest` (also `end`), a time such as \
  2013-06-01, 2013-06-01T08:30 or 2013-06-01T08:30+02:00, or a time before now such as -90s, -15m, -1h, -7d or -2w. A \
  time is in UTC unless it has an offset, and selects the first record with that timestamp or a later one. `consume`, \
  `export` and `groups reset` clamp an offset to each partition's range.

  A topic setting whose name ends in .ms takes a duration such as 90s, 1h30m or 7d, and one that ends in .bytes a \
  size such as 64M or 1.5G. Sizes are powers of 1024.

Forms from kcat, rpk and Kafka's tools:
  Command names also work in the singular, `ls` is `list`, and `rm`, `remove` and `delete` are the same. The default \
  subcommand is `list` or `status`. Kafka's --list and --create, kcat's -C, -P and -L, and rpk's `topic consume` \
  select a subcommand too. rpk's `group seek`, `topic add-partitions` and `topic alter-config`, and Kafka's `groups \
  --reset-offsets ... --execute`, mean what they mean there.

  Topic patterns, kcat's -X, -F, -z, -s and -Q, and Kafka's --command-config are not supported.

JSON output:
  With --json, each line is one object, whose fields the command's --help lists. Fields keep their names and meanings \
  across releases, and new fields may be added. A failure is an object on stderr with `message` and `error`, which is \
  an identifier such as unknown_topic, or usage for invalid arguments.";

pub(crate) const SERVE: &str = "\
Listeners:
  Add the first user with --first-user. A super user can add the \
  others while it runs. A non-loopback address requires TLS, and either SASL or --tls-client-ca, unless you pass \
  --allow-insecure. That opens only the Kafka listeners: --observe, --ui and --cluster each have an option of their own. \
  Clients connect to the --advertised host name, so the certificate must contain it. A reloaded \
  certificate applies to new connections.

Pipelines:
  If the pipeline file is invalid at startup, `serve` prints the line and the cause, and exits with code 2 before it \
  opens the data directory. A pipeline that fails later raises an alert, and the others and the broker keep running. \
  `serve` prints each change of state, as in `pipeline shop running`. A snapshot has a progress bar on a terminal, \
  and otherwise a line every 10 seconds. At shutdown, pipelines have half of --stop-within for their last commit.

Alerts:
  Alerts are printed to stdout, in lines that start with `alert`. They include skipped records and data that recovery \
  has truncated.

JSON fields:
  At startup, one object per listener: listening and port (Kafka), observed (metrics) or page (the web UI's URL).
  After a reload: event (reloaded). Pipelines reload in the background, and report a failure on stderr.
  For a pipeline: event (state, snapshot, snapshot_finished), time, and the fields of `pipelines status`.
  For an alert: alert, time and message, and topic, partition, group, lag, pipeline, bytes, node, name, shards \
  and peer where they apply.

Values of the field `alert`:
  Storage: partition_fenced, false_duplicate, atomic_batch_stalled, disk_budget_short, segment_repaired, \
  repair_overdue, log_truncated, corruption_found, wal_corrupt, file_rebuilt, segments_ignored, removal_failed, \
  storage_warning, resends_may_duplicate.
  Groups and queues: member_evicted, group_behind, group_caught_up, records_skipped, offsets_expired, \
  offsets_deleted, commit_beyond_end, queue_problem.
  Pipelines: pipeline_failed, pipeline_retrying, pipeline_warning, pipeline_info, pipeline_recovered, dead_letter_written, \
  source_retains_data.
  Cluster: node_joined, node_left, node_down, node_up, node_stopped, quorum_lost, quorum_restored, leaders_changed, \
  replicas_out_of_sync, replicas_in_sync, cluster_recovered, cluster_problem.
  Others: client_rejected, missed (alerts were dropped), other.";

pub(crate) const CLUSTER_STATUS: &str = "\
JSON fields:
  cluster (its ID), node, name, zone, address, state (up, down), version (null if unknown), coordinator, and the \
  partition counts leads, \
  replicas and in_sync. If the view is outdated, stale gives the reason.";

pub(crate) const CLUSTER_SHARDS: &str = "\
JSON fields:
  shard, leader, term, partitions, the node names in voters, in_sync, adding and removing, and stale if the view is \
  outdated.";

pub(crate) const CLUSTER_HEALTH: &str = "\
JSON fields:
  health (healthy, degraded, unavailable), cluster, problems, moving (a number of shards).";

pub(crate) const CLUSTER_REPLICAS: &str = "\
JSON fields:
  topic, replicas.";

/// The notes of `cluster leave` and `cluster remove`.
pub(crate) const CLUSTER_REMOVE: &str = "\
JSON fields:
  node, name, done (left or removed).";

pub(crate) const TOPICS_LIST: &str = "\
Permissions:
  Describe on the topics.

JSON fields:
  topic, partitions, records (the number of offsets, including transaction markers and compacted records; null if a
  partition has no leader), and stale, with the reason, if the view may be outdated.";

pub(crate) const TOPICS_DESCRIBE: &str = "\
Permissions:
  Describe on the topic. Settings are shown only with DescribeConfigs.

JSON fields:
  topic, settings and overrides (both null without DescribeConfigs), partitions (partition, first, end, leader, \
  replicas, in_sync).";

pub(crate) const TOPICS_CREATE: &str = "\
A segment file has its full length from the start, but uses disk blocks only in proportion to its records. `du` shows \
the space in use, and `ls -l` does not.

Permissions:
  Create on the topic or the cluster.

JSON fields:
  topic, done (made, unchanged).";

pub(crate) const TOPICS_ALTER: &str = "\
With --dir, --set and --partitions are one change. With --broker they are two requests, which are both validated \
first. Before Kafka 2.3, the command rewrites all of the topic's settings, so it can undo a concurrent change.

Permissions:
  AlterConfigs on the topic for settings, and Alter for partitions.

JSON fields:
  topic, done (altered).";

pub(crate) const TOPICS_DELETE: &str = "\
Permissions:
  Delete on the topic.

JSON fields:
  topic, done (deleted, unchanged).";

pub(crate) const TOPICS_DELETE_RECORDS: &str = "\
A topic with cleanup.policy=compact is refused. A group whose committed offset is deleted fails until it is reset.

Permissions:
  Delete on the topic.

JSON fields:
  topic, partition, first (the new log start offset), deleted (a number of offsets).";

pub(crate) const PRODUCE: &str = "\
Input:
  A line has at most 128 MiB. Without -D, a byte order mark at the start is dropped.

With --broker:
  Retries after a node failure store each record once. `--acks appended` is sent as acks=1, and the other levels as \
  acks=all.

Permissions:
  Write on the topic. Before Kafka 2.8, retries also need IdempotentWrite on the cluster.

JSON fields:
  topic, partition, offset.";

pub(crate) const CONSUME: &str = "\
Ranges and formats:
  Unlike kcat and rpk, the command stops at the end by default. The end of a range is exclusive, and a start offset \
  that has been deleted gives a warning. --last prints its records in each partition's order. With --follow, \
  partitions that are added later are read too, unless -p is given.

  Times select records by timestamp, in whatever order they are stored, so a time in --until reads to the end of the \
  log. Without --follow, a partition ends at its first open transaction, with a warning.

  A format string may contain escapes such as \\n, and {hex} or {base64} may follow a key or value. The length of a \
  null key or value is -1. `--format csv` takes its columns from the first record, and fails at a record that does \
  not fit unless you pass --metadata.

Groups:
  A group cannot be combined with -p, --last or a relative offset. If its committed offset is outside the log, the \
  command fails. With --from, it continues there instead and prints a warning. A group passes over no record: a time \
  stands for the first record at or after it.

  With --dir, the command first evicts the Kafka clients that were members when the broker stopped. With --broker, it \
  uses the KIP-848 protocol, or the classic one if the broker or the group needs it.

Failures:
  Retries after a node failure print each record once. With --group, records can be printed again if a commit got no \
  response.

  Reading a directory fails with exit code 1 if retention deletes records before they are read, if the topic is \
  deleted, or if recovery removes records that the command has read or was about to read. Only a broker ends a \
  transaction that has timed out, so reading stops there until one runs.

Permissions:
  Read on the topics, and with --group on the group.";

/// The JSON form of a record, which `consume`, `export` and `dump` share.
pub(crate) const RECORD_FIELDS: &str = "\
JSON fields of a record:
  topic, partition, offset, time, key, value, and headers (name, value) if there are any. The key and the value are \
  strings or null, but a value that is a JSON object or array on one line is embedded unchanged. Bytes that are not \
  UTF-8 are in key_base64 or value_base64.";

pub(crate) const GROUPS_LIST: &str = "\
With --dir, a group without offsets is not listed. With --broker, it is listed until it expires.

Permissions:
  Describe on the groups.

JSON fields:
  group, state (empty, stable, rebalancing, unknown), members (null if you may not describe the group), type \
  (consumer, share, streams, or a protocol type such as connect).";

pub(crate) const GROUPS_DESCRIBE: &str = "\
Lag:
  The lag excludes transaction markers and aborted records, which the command looks for in up to 16 MiB of each \
  partition's backlog. With another broker than Headwater, or a coordinator without a replica, that requires Read on \
  the topic.

  In a partition without a commit, the lag counts from where the group would continue. If the broker does not know \
  that offset, all records count if a member has the partition, and the partition is not listed if none has. The \
  committed offset of a share group is the first offset that it still needs.

Permissions:
  Describe on the groups and their topics. Forbidden ones are skipped with a warning.

JSON fields:
  group, topic, partition, committed, end, lag, member, and members for a share group. members_unknown is true if the \
  row comes from the files of a directory, and is_beyond_end if the commit is beyond the log end. oldest_unread_age \
  and member_idle (since the member's last poll) are in seconds, and null with another broker than Headwater. \
  member_idle is also null for a Kafka client.";

pub(crate) const GROUPS_RESET: &str = "\
Resetting a share group discards its acknowledgements.

Permissions:
  Read on the group and its topics.

JSON fields:
  Those of `groups describe`.";

pub(crate) const GROUPS_DELETE: &str = "\
Permissions:
  Delete on the group.

JSON fields:
  group, done (deleted).";

pub(crate) const GROUPS_DELETE_OFFSETS: &str = "\
Queues and share groups are refused, and so is a topic that members of the group read.

Permissions:
  Delete on the group, and Read on the topic.

JSON fields:
  group, topic, partition, committed (the offset that was deleted).";

pub(crate) const QUEUES: &str = "\
Figures:
  ready    jobs that can be delivered now
  running  jobs that a worker or a share consumer holds
  waiting  jobs that are scheduled for later, or wait for a retry
  lag      the three above together, as in `groups describe` and the metrics
  dead     this queue's dead jobs that have been neither redriven nor purged

The commands work whether a queue is open or closed. In a cluster, any node answers.

A command reads at most 128 MiB of the jobs that the queue has not looked at yet, and as much of its dead letters. \
Beyond that it prints a warning, and counts each job as ready and each dead letter as this queue's. The lag does not \
depend on this limit.

A duplicate of a job ID is not a job. The commands, the metrics and the web UI look for duplicates in the first 16 \
MiB of records that the queue has not read, and the last two only in partitions on their own node. Other duplicates \
count until the queue reads them.";

pub(crate) const QUEUES_LIST: &str = "\
`headwater queues --help` explains the figures.

Permissions:
  Describe on the queue's group and topics.

JSON fields:
  queue, lag, ready, running, waiting, dead, workers (a number), topics, oldest_age (in seconds; null unless the \
  queue is open), paused, and stale, with the reason, if the figures may be outdated.";

pub(crate) const QUEUES_DESCRIBE: &str = "\
A worker's type is typed, share for a share consumer that has fetched, or take for the application's own calls of \
`take`. `groups list`, the metrics and the web UI count the workers as members.

Permissions:
  Describe on the queue's group and topics.

JSON fields:
  Those of `queues list`, but workers is a list (name, type, concurrency, running). Also dead_letter_topics, \
  warnings, partitions (topic, partition, lag, ready, running, waiting), open (null if that is unknown), and owner (the \
  name of the node that has the queue open, or null). While a channel has the queue open, also backlog: in_memory \
  and on_disk (each with values and bytes), oldest_age (in seconds) and dropped. The other fields leave out the values \
  that are only in memory.";

pub(crate) const QUEUES_PEEK: &str = "\
The command prints up to 4 MiB per state, and 1 MiB of each job. A filter reads at most 128 MiB of jobs.

Permissions:
  Describe on the group, and Read on its topics. Dead jobs need Describe on the group and its topics, and Read on the \
  dead-letter topic.

JSON fields:
  state, position, deliveries, priority, due, reason, error, id, truncated, and the fields of a record as in `consume`. \
  The record of a dead job is its letter if it has one, and position is the job's own, as in the table and for --position. reason \
  is the value of the header headwater.dead.reason, where retried means that the job's last allowed delivery has failed.";

pub(crate) const QUEUES_JOB: &str = "\
An ID names the unfinished job that has it, or else the newest dead or finished one. The command exits with 3 if \
there is no such job, and with 4 if the job's state leaves nothing to change. It needs --broker or a directory that \
is not in use.

Permissions:
  Read on the queue's topics and its dead-letter topic. Describe on the group for `show`, and otherwise Read.

JSON fields:
  state (ready, running, waiting, dead, finished or cancelled), outcome (succeeded, cancelled, duplicate or failed), \
topic, partition, offset, deliveries, priority, due, \
  reason, error, id, key, value, truncated.";

pub(crate) const QUEUES_PAUSE: &str = "\
Permissions:
  Read on the group and its topics.

JSON fields:
  queue, done (paused or resumed).";

pub(crate) const QUEUES_REDRIVE: &str = "\
With --id or --position, the command prints the job and needs permissions as `queues show` does, besides those below.

A redriven job keeps its position, ID and priority. The command warns of a job with an invalid option, such as a \
mistyped delay: send a corrected job, and purge the dead letter.

Permissions:
  Read on the group and the dead-letter topic, and Write on the queue's topics.";

pub(crate) const QUEUES_PURGE: &str = "\
Permissions:
  Delete on the group, and what `queues peek` needs on the topics for that state.";

/// The notes that `queues redrive` and `queues purge` share.
pub(crate) const QUEUES_CHANGE: &str = "\
Limits:
  The command needs --broker or a directory that is not in use. It is not retried after a lost connection or a \
  timeout, which leave the outcome unknown. While workers have the queue open, `purge` acts only on the open topics. \
  `redrive` sends the dead letters of a deleted topic to the queue's first topic.

JSON fields:
  queue, done (redriven or purged), state, jobs.";

pub(crate) const TRANSACTIONS: &str = "\
JSON fields:
  list, describe: transactional_id, state (Kafka's names), producer_id, producer_epoch, timeout_ms, started, \
  partitions (topic, partition).
  abort: transactional_id, done (aborted).";

pub(crate) const ACLS: &str = "\
With --dir, you can always add the first ACL. With --broker, that requires a super user.

JSON fields:
  permission, principal, operation, resource, name, pattern (Literal, Prefixed) and host, with Kafka's values. \
  `remove` adds done (removed).";

pub(crate) const USERS: &str = "\
With --dir, you can always change users. With --broker, that requires a super user, or an ACL that allows Alter on the \
cluster.

JSON fields:
  list: user, mechanisms.
  add, remove: user, done (added, altered, removed).";

pub(crate) const QUOTAS: &str = "\
JSON fields:
  principal, client_id or topic, where null marks a default quota; and produce_bytes, fetch_bytes and requests, where \
  null means no limit. `remove` adds done (removed).";

pub(crate) const PIPELINES: &str = "\
The commands that change a pipeline need write access to the data directory, through which they ask a running \
`serve`. A pipeline that is removed from the file keeps its replication slot and its hold on retention until it is \
dropped, and a standalone `serve` warns of it at each start.

In a cluster:
  Give every node the same file. One node runs each pipeline, and `status` on the others shows standby. A reload or a \
  pause applies to one node, and another takes a paused pipeline over. To reset or drop a pipeline, pause it on all \
  nodes, and run the command on one. On a stopped node, the commands need the cluster options of its `serve` and a \
  quorum of the other nodes, and `status` shows a pipeline that runs elsewhere as stopped.";

pub(crate) const PIPELINES_CHECK: &str = "\
The command also reads each pipeline's secrets, and warns of a source whose records will never be deleted. It uses no \
data directory, so it cannot see a lost replication slot. It sends no request to an http sink, so it cannot test its \
token. The exit code is 1 if a pipeline would fail, or else 6 if one would retry.

A SQL sink fails the check if it would refuse a snapshot from a source in the file: the target table has rows that the \
sink has not written and is not in `replace_tables`, or it has rows of a pipeline that was dropped.

JSON fields:
  pipeline, kind (source, sink), connector, result (ok, unreachable, failed), error, warning.";

pub(crate) const PIPELINES_STATUS: &str = "\
The counters start at zero when `serve` starts the pipeline, and a source's records include its dead letters. `serve \
--pipelines` keeps the file pipeline-status in the data directory up to date for this command, also after the disk \
has filled up. If another kind of process has the directory open, the exit code is 4.

JSON fields:
  pipeline, kind, connector, state (starting, running, retrying, standby, paused, failed, stopped), records, bytes, \
  lag, lag_bytes, files_behind (path, bytes), copies_left_out, \
  retained_bytes (held by a replication slot), errors, dead_letters, gaps, snapshot (table, rows, \
  estimated_rows), error.";

pub(crate) const PIPELINES_VERIFY: &str = "\
A table also differs if the copy keeps it or one of its columns after the source has lost it, if the sink has set it \
aside, or if the source does not capture it. A table that is being copied is undecided.

Asking the running `serve` to confirm a difference needs write access to the data directory.

JSON fields:
  sink, source, table, target, verdict (equal, different, undecided), rows, changed, missing, extra, undecided, \
  is_table_missing, missing_columns, is_table_extra, extra_columns, state (current, being_copied, set_aside, \
  incomplete, gone), cause, is_complete, examples (difference, key), reason, repair.";

pub(crate) const PIPELINES_SNAPSHOT: &str = "\
In a cluster, pass the directory of the node that runs the source.

JSON fields:
  pipeline, table, request (accepted, or queued if it waits in the data directory for the source to run), detail.";

pub(crate) const PIPELINES_RESET: &str = "\
An offset outside a partition's range is an error.

JSON fields:
  For a sink: pipeline, topic, partition, offset, skipped, repeated.
  For a source: pipeline, done (reset).";

pub(crate) const PIPELINES_DROP: &str = "\
Dropping a pipeline ends its hold on retention. Pass --forget for a pipeline whose database is gone, or that is no \
longer in the file.

JSON fields:
  pipeline, done (dropped, forgotten).";

/// The notes of `pipelines reload`, `pause` and `resume`.
pub(crate) const PIPELINES_CHANGE: &str = "\
JSON fields:
  pipeline, done (paused, resumed, started, changed, unchanged, stopped).";

pub(crate) const IMPORT: &str = "\
Checking and resuming:
  The command reads a file to its end before it stores or creates anything. The check includes the topic's \
  max.message.bytes, its timestamp limits, and keys if it is compacted, provided that you may read the topic's \
  settings. A file that changes during the import stops it: pipe a growing file instead.

  If records are old and the topic has a retention.ms, the command sets retention.from.append, so that their age counts \
  from their arrival. If it cannot, it fails at the first record that is already past the retention.

  If sending fails, the error says how many records were stored; resume with --skip-records. If a failed batch \
  spanned partitions or got no response, the error also says how many later records may be stored, and resuming \
  stores those again. JSON from a pipe is stored as it arrives. A table from a pipe is first copied to an unnamed \
  file in TMPDIR.

Compression and encoding:
  gzip, Zstandard, xz and a zip archive with one file are recognised by their content. Other archives and binary \
  formats are rejected.

  A file is in UTF-8, unless it has the byte order mark of UTF-16, or you pass --encoding. That takes the WHATWG names \
  and aliases such as latin1 and cp1252. Invalid bytes are an error. Lines may end with LF, CRLF or CR.

Layout of a table:
  The layout is detected from the first 500 rows or 256 KiB.
  - The delimiter is a comma, semicolon, tab or pipe, or is named by Excel's sep= line. It is always a tab in a .tsv \
  file. A file may have just one column.
  - A quote inside a quoted cell is doubled. An unclosed quote, or text after a closing one, is an error. So is \
  a quoted cell whose lines look like rows, unless you pass --quote. Spaces around unquoted cells are removed.
  - Titles and # comments above the header are skipped. A first row of text is the header, and one that looks like \
  data needs --header or --no-header.
  - A repeated column name gets _2, and a missing one is column_N. A column without a name and values is dropped.
  - Blank rows, repeated headers, a row of units or dashes below the header, comments and \"(4 rows)\" are skipped. A \
  last row such as \"Total,,1225\" needs --skip-footer or --keep-all-rows.
  - A short or long row is an error, but a delimiter at the end of every row is accepted.
  - Backslash escapes, fixed-width columns and delimiters of several characters are not supported.
  - A workbook is read from its first visible sheet with a table. Dates become ISO 8601 text, a formula gives its \
  stored result, and a number format adds only its leading zeros. A merged cell has its value in the first cell only.

Types in a table:
  A column holds numbers or booleans if each of its cells in all rows is one, and otherwise text.
  - Numbers keep all their digits. 02134 makes its column text. So do 12E3 and +4930123, unless the column also has \
  fractions or negative numbers. Dates and amounts with a unit, such as $19.90, stay as they are written.
  - Numbers may be written as 1,234.5 or 1.234,5 or 1 234,5. The meaning of 1,234 is decided by its column, then by \
  the other columns. If nothing decides, the column is text. So is a column such as \"2,4\" in a file with commas as \
  delimiters, which could hold lists.
  - An empty cell and \\N are null. Among numbers or booleans, so are \"\", NA, N/A, NULL, NaN, None, - and errors \
  such as #DIV/0!.
  - Elsewhere \"\" is the empty string. A column whose numbers are all quoted is text, unless the file quotes every \
  cell.
  - '=1+1 loses its apostrophe, and =\"02134\" is the text 02134.

JSON input:
  The input is JSON Lines, consecutive values of several lines each, or one array, whose elements become the records. \
  A value on a line of its own is stored byte for byte, and others lose the spaces between their tokens.

  Lines that `export` wrote are restored with their keys, headers, timestamps and partitions, but records from a pipe \
  are partitioned by key. With --key or `--time COLUMN`, the whole line becomes the value instead, with a warning. \
  `--time now` restores the records with new timestamps.

Files of a sink:
  The files are restored in the order of their offsets. Plain jsonl in folders by date has no offsets, so the records \
  of one file name come in the order of their dates. A value that was spread over Parquet columns becomes an equal \
  JSON object, whose fields have the order of the columns; a declared column has one spelling, such as UTC for times. \
  Parquet needs the feature `parquet`, and Parquet files of other programs are rejected.

Times:
  Unix times are detected from 1973 to 2286. Two-digit years are 1969 to 2068, and digits below a millisecond are \
  dropped.

Limits:
  - A table has at most 16 MiB per row, and 16,384 columns.
  - A JSON value has at most 1,000 levels of nesting, and 16 MiB of text or six times max.message.bytes, whichever is \
  more.
  - A compressed file may use a window of 128 MiB.
  - A workbook may have 256 MiB of shared strings and styles, which are held in memory. xls and ods files are loaded \
  whole. Otherwise memory does not grow with the file.

Permissions:
  Write on the topic, and Create if it does not exist. Before Kafka 2.8, retries also need IdempotentWrite on the \
  cluster.

JSON fields:
  topic, records, skipped (records without a timestamp), expired (records that a dry run finds past the retention), time (the timestamp \
  column), seconds, dry_run, notes, detected (format, compression, encoding, time_format, table).";

pub(crate) const EXPORT: &str = "\
File names:
  The extension selects the format, in any letter case. .json and unknown extensions give JSON Lines, with a note. \
  The extensions of other known formats, such as .parquet, .xls, .xml and .zip, are rejected unless you pass --format.

Tables:
  CSV and TSV are in UTF-8 with RFC 4180 quoting, and a workbook has one sheet. There is a column for each field of \
  any record. Null is an empty cell, the empty string is \"\", and text such as \"123\" is quoted, so that `import` \
  reads the same values back.

  A note on stderr lists what the table does not keep, such as keys, timestamps, nested values or absent fields. \
  --metadata keeps all of that, in columns whose names start with _. The command adds them itself if a record, such \
  as a tombstone, would otherwise have no row.

  In CSV and TSV, text that starts with =, +, -, @, a tab or CR gets an apostrophe unless you pass --raw. In a \
  workbook, text is never a formula, and numbers that Excel would round are stored as text.

Limits:
  A table has at most 16,377 different fields. A workbook has at most 1,048,575 records, 32,767 characters in a cell, \
  and 4 GiB of XML.

Permissions:
  Read on the topic.

JSON fields of the summary, when writing a file:
  topic, records, file.";

pub(crate) const VERIFY: &str = "\
The command checks every byte, and that the directory's files belong together. The state torn is not corruption. It \
is a write that a crash interrupted before it was acknowledged as synced, and the next broker truncates it.

JSON fields:
  topic, partition, first, end, records, segments, state (whole, torn, damaged, unknown), damage (a list of corrupt ranges).";

/// The JSON form of a corrupt range, which `dump`, `verify` and `backup` share.
pub(crate) const CORRUPT_RANGE_FIELDS: &str = "\
JSON fields of a corrupt range:
  topic, partition, damage (the lost offsets: from, and to, which is exclusive), file, position, reason.";

pub(crate) const BACKUP: &str = "\
JSON fields:
  backup (the target), topics, bytes, and damage (the corrupt ranges that `--on-damage skip` omitted). If retention \
  or compaction removed records faster than they were copied, incomplete lists those partitions.";

pub(crate) const PERF: &str = "\
JSON fields:
  what, records, record_bytes, seconds, records_per_second, megabytes_per_second, latency_us (p50, p90, p99, p999, \
  max), step_seconds, records_per_second_by_step.";
