/** Client of a dray cluster. The generated messages are in `dray/api/cluster` and beside it. */

export { type Client, connect, createClient } from "./client.js";
export { type Config, loadContext, SERVER_NAME } from "./context.js";
export { DeployFailed, DrayError } from "./errors.js";
export { readFiles } from "./files.js";
export { wait } from "./wait.js";
export { Status } from "nice-grpc";
