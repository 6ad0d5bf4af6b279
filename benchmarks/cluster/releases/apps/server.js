const env = process.env;
const http = require("http");
let poller;

// Like Telegram's getUpdates, /poll ends the previous long poll with 409 when another one begins.
const server = http.createServer((request, response) => {
  if (request.url === "/poll") {
    poller?.writeHead(409).end();
    poller = response;
  } else if (!env.HANG) {
    response.statusCode = Math.random() * 100 < Number(env.ERROR_PERCENT ?? 0) ? 500 : 200;
    response.end(`release ${env.RELEASE}`);
  }
});
setTimeout(() => server.listen(Number(env.PORT ?? 8000)), 1000 * (env.LOAD_S ?? 0));
if (env.EXIT_AFTER_S) setTimeout(() => process.exit(1), 1000 * env.EXIT_AFTER_S);

const poll = () => http.get(env.POLL, () => process.exit(1)).on("error", () => setTimeout(poll, 500));
if (env.POLL) poll();
