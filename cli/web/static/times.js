// Shows times in the reader's zone, which only the browser knows.

export const DAY = { weekday: "short", month: "short", day: "numeric" };
export const CLOCK = { hour: "2-digit", minute: "2-digit", hourCycle: "h23" };
const format = new Intl.DateTimeFormat([], { ...DAY, ...CLOCK, second: "2-digit" });

// Its title keeps the server's text, in UTC.
customElements.define("local-time", class extends HTMLElement {
  connectedCallback() {
    this.textContent = format.format(new Date(this.title));
  }
});
