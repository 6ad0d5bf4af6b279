/** Reads the contexts that `dray login` saves. */

import { X509Certificate } from "node:crypto";
import { existsSync, readFileSync } from "node:fs";
import { homedir } from "node:os";
import { join } from "node:path";
import { parse } from "smol-toml";

/** The name in every scheduler's certificate, whatever its address. */
export const SERVER_NAME = "scheduler.dray.internal";
const NAME_PATTERN = /^[A-Za-z0-9:][A-Za-z0-9._:@-]{0,127}$/;

/** The addresses of a cluster's managers, and the credentials for them as PEM. */
export interface Config {
  hosts: string[];
  ca: Buffer;
  cert: Buffer;
  key: Buffer;
}

/** Reads a context; without a name, `$DRAY_CONTEXT` or else the current one. */
export function loadContext(name?: string): Config {
  const root = join(process.env.XDG_CONFIG_HOME || join(homedir(), ".config"), "dray");
  name ??= readCurrentName(root);
  const directory = join(root, "contexts", name);
  if (!NAME_PATTERN.test(name) || !existsSync(directory)) {
    throw new Error(`there is no context "${name}"; \`dray context ls\` lists them`);
  }
  const read = (file: string) => readFileSync(join(directory, file));
  const { host } = parse(read("context.toml").toString());
  if (!Array.isArray(host)) throw new Error(`context ${name}: context.toml has no list of hosts`);
  const cert = read("cert.pem");
  if (Date.parse(new X509Certificate(cert).validTo) < Date.now()) {
    throw new Error(`context ${name}: its certificate has expired; run \`dray login\``);
  }
  return { hosts: host.map(String), ca: read("ca.pem"), cert, key: read("key.pem") };
}

function readCurrentName(root: string): string {
  // With one of these the command line would use another cluster or user than the context's.
  // An empty one counts: CI systems expand a missing secret to nothing.
  for (const variable of ["DRAY_HOST", "DRAY_TLS_CERT", "DRAY_DEPLOY_KEY"]) {
    if (process.env[variable] !== undefined) {
      throw new Error(`${variable} is set, but this client only reads contexts; unset it`);
    }
  }
  if (process.env.DRAY_CONTEXT === "") {
    throw new Error("DRAY_CONTEXT is set, but empty; give it a value, or unset it");
  }
  if (process.env.DRAY_CONTEXT) return process.env.DRAY_CONTEXT;
  const path = join(root, "context");
  if (!existsSync(path)) throw new Error("there is no current context; run `dray login`");
  return readFileSync(path, "utf8").trim();
}
