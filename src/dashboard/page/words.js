// Numbers, times and bytes as people read them.

const WHOLE = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const SHORT = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });

export const count = (number) => WHOLE.format(number);

/** For headlines: exact as long as that is short. */
export const brief = (number) => (Math.abs(number) < 100_000 ? count(number) : SHORT.format(number));

export const plural = (number, one, many = `${one}s`) => `${count(number)} ${number === 1 ? one : many}`;

export function bytes(number) {
  let unit = 0;
  for (; number >= 1000 && unit < UNITS.length - 1; unit++) number /= 1024;
  return `${unit === 0 || number >= 100 ? Math.round(number) : Number(number.toPrecision(3))} ${UNITS[unit]}`;
}
const UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];

/** How many a second. */
export const rate = (number) => `${number > 0 && number < 10 ? Number(number.toPrecision(2)) : brief(number)}/s`;
export const byteRate = (number) => `${bytes(number)}/s`;

/** A length of time in seconds, as exactly as it matters. */
export function age(seconds) {
  if (seconds === null) return "";
  if (seconds < 1) return "now";
  for (const [unit, length, next] of SPANS) {
    if (seconds < next) {
      const whole = Math.floor(seconds / length);
      return `${count(whole)} ${unit}`;
    }
  }
  return "";
}
const SPANS = [
  ["s", 1, 120],
  ["min", 60, 7200],
  ["h", 3600, 172_800],
  ["days", 86_400, 63_072_000],
  ["years", 31_536_000, Infinity],
];

/** A timestamp in the reader's own time; whatever a producer said, it may be none. */
export function time(ms) {
  const date = new Date(ms);
  if (Number.isNaN(date.getTime()) || date.getFullYear() > 9999 || date.getFullYear() < 0) return `${ms} Unix ms`;
  const pad = (number, digits = 2) => String(number).padStart(digits, "0");
  const day = `${pad(date.getFullYear(), 4)}-${pad(date.getMonth() + 1)}-${pad(date.getDate())}`;
  const east = Math.round(-date.getTimezoneOffset());
  const zone = east === 0 ? "UTC" : `UTC${east < 0 ? "-" : "+"}${pad(Math.floor(Math.abs(east) / 60))}:${pad(Math.abs(east) % 60)}`;
  return `${day} ${pad(date.getHours())}:${pad(date.getMinutes())}:${pad(date.getSeconds())}.${pad(date.getMilliseconds(), 3)} ${zone}`;
}

/** What is kept of a topic, by its settings. */
export function retention(settings) {
  const policy = settings["cleanup.policy"];
  if (policy === undefined) return "not shown"; // the user lacks DescribeConfigs
  const parts = [];
  if (policy.includes("compact")) parts.push("compacted");
  if (policy !== "compact") {
    const [size, ms, records] = ["bytes", "ms", "records"].map((name) => settings[`retention.${name}`]);
    if (ms !== "never") parts.push(age(Number(ms) / 1000));
    if (size !== "never") parts.push(`${bytes(Number(size))} per partition`);
    if (records !== "never") parts.push(`${plural(Number(records), "record")} per partition`);
    if (settings["retention.consumed"] === "true") parts.push("until consumed");
  }
  return parts.join(", ") || "unlimited";
}

/** The bytes of a part of a record, as they were sent or the first of them. */
export const decode = (part) => Uint8Array.from(atob(part.base64), (letter) => letter.charCodeAt(0));

/** Bytes as text; `null` where they are none. The last letter may be cut. */
export function text(part) {
  const raw = decode(part);
  for (let cut = 0; cut <= (raw.length < part.len ? 3 : 0); cut++) {
    try {
      const words = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(raw.subarray(0, raw.length - cut));
      return CONTROL.test(words) ? null : words;
    } catch {
      // No text so far.
    }
  }
  return null;
}
const CONTROL = /[\u0000-\u0008\u000e-\u001f]/;

/** Bytes as JSON with indentation; `null` where they are none, or cut. Numbers stay as they were written. */
export function json(part) {
  const words = part.len === decode(part).length ? text(part) : null;
  if (words === null || !/^\s*[[{]/.test(words)) return null;
  try {
    JSON.parse(words);
  } catch {
    return null;
  }
  return indent(words);
}

/** Lays out valid JSON without reading its values: `JSON.parse` would round large numbers. Where that took too much
 *  indentation, it is left as it is: a few nested kilobytes would become hundreds of megabytes. */
function indent(words) {
  let depth = 0;
  let room = INDENTATION;
  const line = () => {
    room -= 2 * depth;
    return room < 0 ? "" : `\n${"  ".repeat(depth)}`;
  };
  const laid = words.replace(/"(?:[^"\\]|\\.)*"|[[{]\s*[\]}]|[[\]{},:]|\s+/g, (token) => {
    if (/^\s/.test(token)) return "";
    if (/^[[{]\s*[\]}]$/.test(token)) return token[0] + token.at(-1);
    if (token === "{" || token === "[") return depth++, token + line();
    if (token === "}" || token === "]") return depth--, line() + token;
    if (token === ",") return token + line();
    return token === ":" ? ": " : token;
  });
  return room < 0 ? words : laid;
}
const INDENTATION = 4_000_000;

/** Bytes in rows of sixteen: where, in hexadecimal, and as ASCII. */
export function hex(part) {
  const raw = decode(part);
  const rows = [];
  for (let at = 0; at < raw.length; at += 16) {
    const row = [...raw.subarray(at, at + 16)];
    const digits = row.map((byte) => byte.toString(16).padStart(2, "0")).join(" ").padEnd(47);
    const letters = row.map((byte) => (byte >= 32 && byte < 127 ? String.fromCharCode(byte) : "·")).join("");
    rows.push(`${at.toString(16).padStart(8, "0")}  ${digits}  ${letters}`);
  }
  return rows.join("\n");
}

/** A line of it for a table. */
export function preview(part) {
  const words = text(part);
  if (words !== null) return words.slice(0, 300);
  return [...decode(part).subarray(0, 64)].map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
}
