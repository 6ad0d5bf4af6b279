/** Waits for a deployment to converge. */

import { setTimeout as sleep } from "node:timers/promises";
import { type Client, RETRY_INTERVAL_MS } from "./client.js";
import { DeployFailed, shouldRetry } from "./errors.js";
import {
  type ApplyComposeResponse,
  WaitOutcome,
  type WaitPosition,
  type WaitResult,
  WriteKind,
} from "./gen/dray/api/v1/cluster.js";

/** The manager's longest timeout, since the caller's signal ends a wait. */
const TIMEOUT_S = 365 * 86_400;

/**
 * Follows a deployment until all its services have converged, across manager failures. Throws
 * `DeployFailed` wherever `dray up` would fail, or when `signal` aborts: by default after 5 minutes.
 */
export async function wait(
  client: Client,
  { project, services: changes, revision }: ApplyComposeResponse,
  signal: AbortSignal = AbortSignal.timeout(300_000),
): Promise<void> {
  const query = { project, changes, revision, kind: WriteKind.DEPLOYMENT, timeoutS: TIMEOUT_S };
  const pending = new Map<string, string>();
  let position: WaitPosition | undefined;
  let result: WaitResult | undefined;
  while (!signal.aborted) {
    try {
      for await (const response of client.wait({ query, position }, { signal })) {
        ({ position, result } = response);
        for (const { service, outcome, problems } of response.services) {
          if (outcome === WaitOutcome.CONVERGED) pending.delete(service);
          else pending.set(service, [service, ...problems].join(": "));
        }
      }
    } catch (error) {
      if (!signal.aborted && !shouldRetry(error)) throw error;
    }
    if (result?.outcome === WaitOutcome.CONVERGED) return;
    if (result) throw new DeployFailed([result.message, ...result.reasons].join("; "));
    await sleep(RETRY_INTERVAL_MS);
  }
  const reasons = position ? [...pending.values()].join("; ") : "no leader has reported";
  throw new DeployFailed(`${project} has not converged: ${reasons}`, { cause: signal.reason });
}
