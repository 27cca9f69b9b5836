// A Socket.IO server with its default settings. Its sessions exist only in the task that has begun them.
"use strict";

const os = require("node:os");
const { Server } = require("socket.io");

new Server(8000).on("connection", (socket) => socket.on("who", (answer) => answer(os.hostname())));
