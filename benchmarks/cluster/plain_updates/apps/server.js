// Like most Node.js servers it has no signal handler, so as PID 1 it runs until it is killed.
require("http")
  .createServer((request, response) => response.end(`release ${process.env.RELEASE}\n`))
  .listen(3000);
