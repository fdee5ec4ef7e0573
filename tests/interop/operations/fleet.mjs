// MQTT.js clients with default settings and a will: fleet.mjs PORT ID... The output is described in fleet.rs.
import mqtt from "mqtt";

const [port, ...ids] = process.argv.slice(2);

for (const clientId of ids) {
  const will = { topic: "wills", payload: clientId, qos: 1 };
  const client = mqtt.connect(`mqtt://127.0.0.1:${port}`, { clientId, will });
  // The library subscribes again after a reconnect.
  client.once("connect", () => client.subscribe("fleet/#", { qos: 1 }));
  client.on("packetreceive", (packet) => {
    if (packet.cmd === "connack") console.log(`Client ${clientId} received CONNACK (${packet.returnCode})`);
  });
  client.on("message", (_topic, payload) => console.log(`Client ${clientId} received payload ${payload}`));
  // Without a listener, an error of one client would end the process.
  client.on("error", (error) => console.log(`${clientId}: ${error.message}`));
}
