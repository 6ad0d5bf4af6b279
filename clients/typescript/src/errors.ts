/** Defines the errors of calls and deployments. */

import { type Metadata, Status } from "nice-grpc";
import { ErrorDetail } from "./gen/dray/api/v1/types.js";

/** A failed call. Its `name` is the scheduler's, such as "InvalidCompose", if one responded. */
export class DrayError extends Error {
  readonly code: Status;
  readonly hint: string;
  readonly retryable: boolean;
  /** Further facts, such as `file` and `line`. */
  readonly context: Record<string, string>;

  constructor(code: Status, message: string, trailer?: Metadata) {
    super(message);
    const encoded = trailer?.get("dray-error-bin");
    const detail = encoded && ErrorDetail.decode(encoded);
    this.name = detail?.name || "DrayError";
    this.code = code;
    this.hint = detail?.hint ?? "";
    this.retryable =
      detail?.retryable ?? (code === Status.UNAVAILABLE || code === Status.DEADLINE_EXCEEDED);
    this.context = Object.fromEntries((detail?.context ?? []).map((pair) => [pair.key, pair.value]));
  }
}

/** A project was applied, but has not converged. */
export class DeployFailed extends Error {
  override name = "DeployFailed";
}

/** Includes writes of unknown outcome, which their request id makes safe to retry. */
export function shouldRetry(error: unknown): boolean {
  return error instanceof DrayError && (error.retryable || error.code === Status.DATA_LOSS);
}
