// What all cases share.
import { Sandbox } from "e2b";

/** The sandbox of busybox that all cases share. A case must leave it running. */
export const sandbox = await Sandbox.connect(process.env.SANDBOX_ID ?? "");

/** The options of a case that runs only with LONG=1. */
export const long = { skip: process.env.LONG !== "1" };
