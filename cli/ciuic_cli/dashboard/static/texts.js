// Every text as [English, Simplified Chinese]. In English, "(s)" follows the value `count`.

import * as frame from "./texts/frame.js";
import * as job from "./texts/job.js";
import * as list from "./texts/list.js";
import * as logs from "./texts/logs.js";

export const TEXTS = { ...frame.TEXTS, ...list.TEXTS, ...job.TEXTS, ...logs.TEXTS };

/** These replace the texts above for the runs of this machine. */
export const LOCAL_TEXTS = { ...frame.LOCAL_TEXTS, ...list.LOCAL_TEXTS, ...job.LOCAL_TEXTS, ...logs.LOCAL_TEXTS };
