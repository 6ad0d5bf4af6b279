/** Waits for a deployment to converge. */

import { setTimeout as sleep } from "node:timers/promises";
import { type Client, RETRY_INTERVAL_MS } from "./client.js";
import { DeployFailed, shouldRetry } from "./errors.js";
import {
  type ApplyComposeResponse,
  ChangeKind,
  RolloutState,
  type Service,
  WatchKind,
} from "./gen/dray/api/v1/cluster.js";

type Services = Map<string, Service>;

/**
 * Watches a deployment until all its services have converged, across manager failures. Throws
 * `DeployFailed` if one fails, is rolled back or is replaced, or when `signal` aborts: by default
 * after 5 minutes.
 */
export async function wait(
  client: Client,
  applied: ApplyComposeResponse,
  signal: AbortSignal = AbortSignal.timeout(300_000),
): Promise<void> {
  let pending = ["no leader has reported"];
  while (!signal.aborted) {
    try {
      for await (const services of watchServices(client, applied, signal)) {
        pending = await listPending(client, applied, services, signal);
        if (pending.length === 0) return;
      }
    } catch (error) {
      if (!signal.aborted && !shouldRetry(error)) throw error;
    }
    await sleep(RETRY_INTERVAL_MS);
  }
  const message = `${applied.project} has not converged: ${pending.join("; ")}`;
  throw new DeployFailed(message, { cause: signal.reason });
}

/** Yields the project's services whenever a leader reports on them, from the deployment on. */
async function* watchServices(
  client: Client,
  { project, revision }: ApplyComposeResponse,
  signal: AbortSignal,
): AsyncIterable<Services> {
  const request = { kinds: [WatchKind.SERVICE], project, withoutEnvironment: true };
  const services: Services = new Map();
  let isComplete = false;
  for await (const response of client.watch(request, { signal })) {
    if (response.isReset) {
      services.clear();
      isComplete = false;
    }
    for (const { service, isDeleted } of response.changes) {
      const name = service?.record?.spec?.name ?? "";
      if (service && !isDeleted) services.set(name, service);
      else services.delete(name);
    }
    isComplete ||= response.isComplete;
    const { header } = response;
    if (isComplete && header?.isObserved && header.storeRevision >= revision) yield services;
  }
}

async function listPending(
  client: Client,
  applied: ApplyComposeResponse,
  services: Services,
  signal: AbortSignal,
): Promise<string[]> {
  const pending = [];
  for (const { service: name, kind, revision } of applied.services) {
    if (kind === ChangeKind.REMOVED || kind === ChangeKind.KEPT) continue;
    const service = services.get(name);
    if (!service?.record || service.record.revision < revision) {
      throw new DeployFailed(`${name} was removed`);
    }
    const failure = describeFailure(service, revision);
    if (failure) throw new DeployFailed(`${name} ${failure}`);
    if (!service.isConverged) {
      pending.push([name, ...service.problems].join(": "));
    } else if (service.record.revision > revision) {
      // A later revision is fine if it keeps the tasks, as scaling does.
      const request = { project: applied.project, service: name, fromRevision: revision };
      const diff = await client.diffRevisions(request, { signal });
      if (diff.changes.some((change) => change.replacesTasks)) {
        throw new DeployFailed(`${name} was replaced by revision ${diff.toRevision}`);
      }
    }
  }
  return pending;
}

function describeFailure(service: Service, revision: bigint): string {
  const { rollout } = service;
  if (rollout && rollout.toRevision >= revision && service.desired > 0) {
    switch (rollout.state) {
      case RolloutState.ROLLING_BACK:
      case RolloutState.ROLLED_BACK:
        return `is rolled back: ${rollout.message}`;
      case RolloutState.PAUSED:
        return `is paused: ${rollout.message}`;
    }
  }
  const hasFailed = service.failed > 0 && !service.isConverged;
  return hasFailed ? `has failed: ${service.problems.join("; ")}` : "";
}
