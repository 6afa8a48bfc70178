// A search over a topic's partitions. The browser asks for one page after another, so the broker keeps no state, and
// a search that is stopped or abandoned costs nothing more.

import { get, topicPath } from "./api.js";

const MATCHES_PER_RUN = 100;
/** As many as a table shows. */
export const MAX_MATCHES = 500;

export class Search {
  messages = [];
  searched = 0;
  total = 0;
  undecoded = 0;
  unavailable = [];
  decodeError = null;
  failure = null;
  #spans = null;
  #run = null;

  /** `query` has the parameters of GET messages. `view` is rendered again after each page. */
  constructor(view, query) {
    Object.assign(this, { view, query });
  }

  get running() {
    return this.#run !== null;
  }

  get finished() {
    return this.#spans?.length === 0;
  }

  stop() {
    this.#run?.abort();
    this.#run = null;
    this.#render();
  }

  /** Start, or continue after a stop, a failure or MATCHES_PER_RUN matches. */
  async resume() {
    this.#run = new AbortController();
    this.failure = null;
    const signal = AbortSignal.any([this.#run.signal, this.view.signal]);
    const ask = (path, query) => get(topicPath(this.view.state.topic, path), query, signal);
    const enough = Math.min(this.messages.length + MATCHES_PER_RUN, MAX_MATCHES);
    try {
      while (!this.finished && this.messages.length < enough) {
        this.#render();
        await (this.#spans ? this.#readPage(ask, enough - this.messages.length) : this.#plan(ask));
      }
    } catch (error) {
      if (signal.aborted) return;
      this.failure = error;
    }
    this.stop();
  }

  async #plan(ask) {
    const { spans, unavailable } = await ask("spans", { partition: this.query.partition, since_ms: this.query.since_ms });
    this.#spans = spans;
    this.unavailable = unavailable;
    this.total = spans.reduce((sum, one) => sum + one.end - one.start, 0);
  }

  async #readPage(ask, limit) {
    // Rotating first lets the other partitions go on if this one fails.
    const span = this.#spans.shift();
    this.#spans.push(span);
    const page = await ask("messages", { ...this.query, partition: span.partition, offset: span.start, end: span.end, limit });
    this.messages.push(...page.messages);
    this.undecoded += page.undecoded;
    this.decodeError ??= page.decode_error;
    this.searched += page.next_offset - span.start;
    span.start = page.next_offset;
    if (span.start >= Math.min(span.end, page.high_watermark)) this.#spans.pop();
  }

  #render() {
    this.view.set({}, { reload: false });
  }
}
