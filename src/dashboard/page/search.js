// Loads a page of records. A search takes many bounded requests, whose results are collected here until the page is full.

const PAGE_SIZE = 50;

/** @typedef {Record<string, string>} Question The query parameters in the page's address. */

/**
 * The fields of a response of `/api/browse` that a search uses.
 * @typedef {object} Found
 * @property {string} from
 * @property {string} to
 * @property {number} older
 * @property {number} newer
 * @property {number} covered
 * @property {number} bytes_read
 * @property {unknown[]} records
 * @property {string[]} damage
 */

/**
 * The latest search: its address, its results so far, and whether the user or an error has paused it.
 * @type {{address: string, question: Question, found: Found | null, isPaused: boolean, error: string | null} | null}
 */
let current = null;

/** @param {Question} question */
export const isSearch = ({ key, text }) => Boolean(key || text);
/** @param {Question} question */
export const isForward = ({ newer_than, older_than, from, time }) => Boolean(newer_than || (!older_than && (from || time)));

/**
 * Returns the number of offsets that the search has yet to read.
 * @param {Question} question
 * @param {Found} found
 */
export const remaining = (question, found) => (isForward(question) ? found.newer : found.older);

/** @param {{question: Question, found: Found | null}} search */
const hasMore = ({ question, found }) => found !== null && found.records.length < PAGE_SIZE && remaining(question, found) > 0;

/**
 * Makes one request, and returns everything that has been found for this address.
 * @param {string} topic
 * @param {Question} question
 * @param {(path: string) => Promise<Found>} ask
 */
export async function load(topic, question, ask) {
  /** @param {Question} place */
  const request = (place) => ask(`browse?${new URLSearchParams({ ...place, topic })}`);
  if (!isSearch(question)) return { ...(await request(question)), status: "complete" };
  const address = JSON.stringify([topic, question]);
  if (current?.address !== address) current = { address, question, found: null, isPaused: false, error: null };
  const search = current;
  const before = search.found;
  if (!before) {
    const found = await request(question);
    search.found ??= found;
  } else if (hasMore(search) && !search.isPaused) {
    /** @type {Question} */
    const place = isForward(question) ? { newer_than: before.to } : { older_than: before.from };
    try {
      const more = await request({ ...question, ...place, limit: String(PAGE_SIZE - before.records.length) });
      // An overlapping call may have added the same page already.
      if (search.found === before) search.found = join(before, more, isForward(question));
      if (more.covered === 0) search.isPaused = true;
    } catch (error) {
      Object.assign(search, { isPaused: true, error: /** @type {Error} */ (error).message });
    }
  }
  const status = !hasMore(search) ? "complete" : search.isPaused ? "paused" : "running";
  return { ...search.found, status, error: search.error };
}

/**
 * @param {Found} before
 * @param {Found} more
 * @param {boolean} forward
 */
function join(before, more, forward) {
  const [older, newer] = forward ? [before, more] : [more, before];
  return {
    ...more,
    from: older.from,
    older: older.older,
    to: newer.to,
    newer: newer.newer,
    covered: before.covered + more.covered,
    bytes_read: before.bytes_read + more.bytes_read,
    records: [...older.records, ...newer.records],
    damage: [...new Set([...older.damage, ...newer.damage])],
  };
}

export function togglePause() {
  if (current) Object.assign(current, { isPaused: !current.isPaused, error: null });
}

/** Discards the results, so that the same search starts again. */
export function forget() {
  current = null;
}
