// What the page asks of the server, and what it hears.

const token = document.querySelector('meta[name="azimuth-token"]').content;

async function answer(response) {
  const text = await response.text();
  let body;
  try { body = JSON.parse(text); } catch { body = { error: text.trim() }; }
  if (!response.ok) throw Object.assign(new Error(body.error || `the server answered ${response.status}`), { needsLogin: body.needs_login });
  return body;
}

async function send(path, options) {
  let response;
  try { response = await fetch(path, options); }
  catch { throw new Error("`azimuth serve` does not answer. Is it still running?"); }
  return answer(response);
}

export const get = (path) => send(path);
export const post = (path, body = {}) => send(path, {
  method: "POST", body: JSON.stringify(body), headers: { "content-type": "application/json", "x-azimuth-token": token },
});
export const at = (cluster, what = "") => `/console/clusters/${encodeURIComponent(cluster)}${what && `/${what}`}`;

const ASLEEP_MS = 60_000;

/** Hears updates of one cluster until `close`. A page that nobody sees for a minute lets go, so that it costs nothing. */
export class Stream {
  constructor(cluster, onUpdate, onState) {
    this.path = at(cluster, "stream");
    this.onUpdate = onUpdate;
    this.onState = onState;
    this.watchSight = () => {
      clearTimeout(this.sleep);
      if (document.hidden) this.sleep = setTimeout(() => { this.disconnect(); this.onState("none"); }, ASLEEP_MS);
      else if (!this.source) this.connect();
    };
    document.addEventListener("visibilitychange", this.watchSight);
    this.connect();
  }

  connect() {
    let first = true;
    this.source = new EventSource(this.path);
    this.source.onmessage = (message) => {
      this.onState("live");
      this.onUpdate(JSON.parse(message.data), first);
      first = false;
    };
    this.source.onerror = () => {
      first = true; // it reconnects by itself, and then receives the whole state again
      this.onState("lost");
      if (this.source?.readyState === EventSource.CLOSED) {
        this.disconnect();
        this.retry = setTimeout(() => this.connect(), 2000);
      }
    };
  }

  disconnect() {
    this.source?.close();
    this.source = null;
  }

  close() {
    clearTimeout(this.sleep);
    clearTimeout(this.retry);
    document.removeEventListener("visibilitychange", this.watchSight);
    this.disconnect();
  }
}
