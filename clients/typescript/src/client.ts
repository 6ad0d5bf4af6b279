/** Builds a client that fails over between managers. */

import { randomBytes } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import * as grpc from "nice-grpc";
import { type Config, loadContext, SERVER_NAME } from "./context.js";
import { DrayError, shouldRetry } from "./errors.js";
import { type ClusterServiceClient, ClusterServiceDefinition } from "./gen/dray/api/v1/cluster.js";
import type { WriteOptions } from "./gen/dray/api/v1/types.js";

const ATTEMPT_TIMEOUT_MS = 10_000;
const COMPOSE_TIMEOUT_MS = 400_000; // to load files and pull images
const RETRY_PERIOD_MS = 30_000; // outlasts a leader election
export const RETRY_INTERVAL_MS = 250;
const CHANNEL_OPTIONS: grpc.ChannelOptions = {
  "grpc.ssl_target_name_override": SERVER_NAME,
  "grpc.default_authority": SERVER_NAME,
  "grpc.keepalive_time_ms": 10_000,
  "grpc.keepalive_timeout_ms": 5_000,
  "grpc.max_reconnect_backoff_ms": 3_000,
  "grpc.enable_http_proxy": 0,
};

/**
 * Has a method for each RPC. Unary calls are retried on the next manager; a stream is opened on a
 * manager that responds. Failed calls throw a `DrayError`.
 */
export type Client = ClusterServiceClient & { close(): void };
type Method = (request: any, options?: grpc.CallOptions) => any;

/** Returns a client for a saved context; see `loadContext`. */
export function connect(contextName?: string): Client {
  return createClient(loadContext(contextName));
}

/** Returns a client that connects on first use. */
export function createClient(config: Config): Client {
  if (config.hosts.length === 0) throw new Error("a client needs the address of a manager");
  const credentials = grpc.ChannelCredentials.createSsl(config.ca, config.key, config.cert);
  const channels = config.hosts.map((host) => grpc.createChannel(host, credentials, CHANNEL_OPTIONS));
  const managers = new Failover(channels);
  const client: Record<string, Method> = {
    close: () => channels.forEach((channel) => channel.close()),
  };
  for (const [name, rpc] of Object.entries(ClusterServiceDefinition.methods)) {
    client[name] = (request, options = {}) => {
      if (rpc.responseStream) return managers.stream(name, request, options);
      if (rpc.requestStream) return managers.upload(name, request, options);
      const isWrite = "write" in rpc.requestType.create();
      return managers.call(name, isWrite ? addRequestId(request) : request, options);
    };
  }
  return client as unknown as Client;
}

function addRequestId(request: { write?: Partial<WriteOptions> }): object {
  if (request.write?.requestId?.length) return request;
  return { ...request, write: { ...request.write, requestId: randomBytes(16) } };
}

/**
 * Uses one manager until it fails. gRPC's own balancers would stay with a manager that accepts
 * connections but has lost its quorum.
 */
class Failover {
  readonly #stubs: Record<string, Method>[];
  #current = 0;

  constructor(channels: grpc.Channel[]) {
    this.#stubs = channels.map((channel) => grpc.createClient(ClusterServiceDefinition, channel));
  }

  async call(name: string, request: unknown, options: grpc.CallOptions): Promise<unknown> {
    const isSlow = name === "applyCompose";
    if (isSlow) await this.#findManager(options);
    const start = performance.now();
    for (let attempts = 1; ; attempts++) {
      const timeout = AbortSignal.timeout(isSlow ? COMPOSE_TIMEOUT_MS : ATTEMPT_TIMEOUT_MS);
      const signal = options.signal ? AbortSignal.any([options.signal, timeout]) : timeout;
      const attempt = this.#start(name, request, { ...options, signal });
      try {
        return await attempt.result;
      } catch (cause) {
        const error = attempt.fail(
          timeout.aborted ? new DrayError(grpc.Status.DEADLINE_EXCEEDED, `${name} timed out`) : cause,
        );
        const isLate = performance.now() - start > RETRY_PERIOD_MS;
        if (!shouldRetry(error) || (isLate && attempts >= this.#stubs.length)) throw error;
      }
      await sleep(RETRY_INTERVAL_MS, undefined, { signal: options.signal });
    }
  }

  async *stream(name: string, request: unknown, options: grpc.CallOptions): AsyncIterable<unknown> {
    await this.#findManager(options);
    const attempt = this.#start(name, request, options);
    try {
      yield* attempt.result;
    } catch (cause) {
      throw attempt.fail(cause);
    }
  }

  async upload(name: string, requests: unknown, options: grpc.CallOptions): Promise<unknown> {
    await this.#findManager(options);
    const attempt = this.#start(name, requests, options);
    return attempt.result.catch((cause: unknown) => Promise.reject(attempt.fail(cause)));
  }

  /** Selects a manager that responds, before a call that is slow or cannot be retried. */
  async #findManager({ signal }: grpc.CallOptions): Promise<void> {
    await this.call("getClusterInfo", {}, { signal });
  }

  /** Starts a call on the current manager; `fail` converts its error, and fails over. */
  #start(name: string, request: unknown, options: grpc.CallOptions) {
    const index = this.#current;
    let trailer: grpc.Metadata | undefined;
    const onTrailer = (received: grpc.Metadata) => {
      trailer = received;
      options.onTrailer?.(received);
    };
    const fail = (cause: unknown): unknown => {
      const isStatus = cause instanceof grpc.ClientError;
      const error = isStatus ? new DrayError(cause.code, cause.details, trailer) : cause;
      if (shouldRetry(error) && index === this.#current) {
        this.#current = (index + 1) % this.#stubs.length;
      }
      return error;
    };
    return { result: this.#stubs[index][name](request, { ...options, onTrailer }), fail };
  }
}
