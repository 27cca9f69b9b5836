// Runs Socket.IO sessions at a URL, and prints the outcome of each as JSON: the task that has served it, or an error.
"use strict";

const { once } = require("node:events");
const fs = require("node:fs");
const { io } = require("socket.io-client");

async function session(transports) {
  // Outside a browser, `withCredentials` enables cookies.
  const socket = io(process.argv[2], { transports, withCredentials: true, forceNew: true, reconnection: false, ca: fs.readFileSync("cert.pem") });
  const failed = new Promise((_, reject) => socket.on("connect_error", reject).on("disconnect", reject));
  const talk = async () => {
    if (transports.length > 1) await once(socket.io.engine, "upgrade");
    const tasks = new Set();
    for (let count = 0; count < 5; count++) tasks.add(await socket.timeout(20_000).emitWithAck("who"));
    return { tasks: [...tasks], transport: socket.io.engine.transport.name };
  };
  const late = once(AbortSignal.timeout(20_000), "abort").then(() => ({ error: "timeout" }));
  try {
    return await Promise.race([talk(), failed, late]);
  } catch (error) {
    return { error: `${error}` };
  } finally {
    socket.close();
  }
}

async function main() {
  const outcomes = [];
  for (const transports of [["polling"], ["polling", "websocket"]]) {
    for (let count = 0; count < 6; count++) outcomes.push(await session(transports));
  }
  // The timers of failed sessions would delay the exit.
  process.stdout.write(JSON.stringify(outcomes), () => process.exit());
}

main();
