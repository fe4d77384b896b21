// Errors of the API, and of input that never reaches it.

import type { ApiError } from "./schema";

export class Failure extends Error {
  /** `status` is 0 if there was no response. */
  constructor(
    readonly status: number,
    readonly body: ApiError,
  ) {
    super(body.message);
  }
}

/** An error that the console itself has found. */
export function refusal(message: string, suggestion?: string): Failure {
  return new Failure(0, { error: "console", message, suggestion });
}

/** An error that belongs to one field of a form. */
export function wrongField(field: string, message: string): Failure {
  return new Failure(0, { error: "console", message, details: [{ field, code: "bad_format", message }] });
}

export function asFailure(error: unknown): Failure {
  return error instanceof Failure ? error : refusal(error instanceof Error ? error.message : String(error));
}

/** For `catch`: gives `value` instead of an error with this status. */
export function unless<T>(status: number, value: T): (error: unknown) => T {
  return (error) => {
    if (error instanceof Failure && error.status === status) return value;
    throw error;
  };
}
