// Networks, volumes, secrets and configs: their lists, and the page of each.
import { url } from "/core/api.js";
import { all, allCopies, find, findingsOf } from "/core/cluster.js";
import { bytes, capitalized } from "/core/format.js";
import { html } from "/core/preact.js";
import { Card, Page, facts, joined, link, notFound, pending, tags, time, usePolled } from "/parts/basics.js";
import { eventsTab } from "/parts/events.js";
import { Diagnosis, badge, findingList, marked, tone } from "/parts/health.js";
import { Settings } from "/parts/settings.js";
import { filterField, filtered, table, unlessFiltered } from "/parts/table.js";

/** @import { Copy, File, Named, Network, Service, Volume } from "/core/cluster.js" */
/** @import { Content } from "/core/preact.js" */
/** @typedef {"networks" | "volumes" | "secrets" | "configs"} Resource */

/** Links to the services that use an object. @param {Resource} section @param {Named | Network | Volume} object */
function users(section, object) {
  const ids = "services" in object ? object.services : [];
  const isIngress = "features" in object && object.features.includes("ingress");
  const uses = (/** @type {Service} */ service) => (section === "volumes" ? ids.includes(service.id) : service[section].includes(object.id));
  const services = all("services").filter((service) => (isIngress ? service.ingress : uses(service)));
  return joined(services.map((service) => link("services", service.id)));
}

/** @param {Volume | Copy} volume */
const size = (volume) => (volume.size === null ? "–" : bytes(volume.size));

/** @param {Volume} volume */
const standby = (volume) => (volume.standby ? [link("nodes", volume.standby.node, volume.standby.hostname), ", ", time(volume.standby.time)] : "–");

/** @param {Network[]} networks @param {string} none */
export const networkTable = (networks, none) => table(networks, [
  { title: "Network", order: (network) => network.name, cell: (network) => marked("networks", network) },
  { title: "Driver", cell: (network) => [network.driver, tags(network.features)] },
  { title: "Subnets", cell: (network) => joined(network.subnets) },
  { title: "Used by", wide: true, cell: (network) => users("networks", network) },
], none);

/** @param {Volume[]} volumes @param {string} none */
export const volumeTable = (volumes, none) => table(volumes, [
  { title: "Volume", order: (volume) => volume.name, cell: (volume) => marked("volumes", volume) },
  { title: "Node", order: (volume) => volume.hostname, cell: (volume) => link("nodes", volume.node, volume.hostname) },
  { title: "State", order: (volume) => volume.state, cell: (volume) => [capitalized(volume.state), tags([volume.scope])] },
  { title: "Size", order: (volume) => -(volume.size ?? 0), cell: size },
  { title: "Standby", order: (volume) => volume.standby?.time ?? Infinity, cell: standby },
  { title: "Used by", wide: true, cell: (volume) => users("volumes", volume) },
], none);

/** @param {Copy[]} copies */
const copiesCard = (copies) => copies.length > 0 && html`<${Card} title="Other copies">${table(copies, [
  { title: "Copy", order: (copy) => copy.name, cell: (copy) => copy.name },
  { title: "Node", order: (copy) => copy.hostname, cell: (copy) => link("nodes", copy.node, copy.hostname) },
  { title: "State", order: (copy) => copy.state, cell: (copy) => capitalized(copy.state) },
  { title: "Size", order: (copy) => -(copy.size ?? 0), cell: size },
  { title: "Last used", order: (copy) => -copy.time, cell: (copy) => (copy.time ? time(copy.time) : "–") },
], "")}<//>`;

/** @param {"secrets" | "configs"} section @param {File[]} files @param {string} none */
export const fileTable = (section, files, none) => table(files, [
  { title: "Name", order: (file) => file.name, cell: (file) => link(section, file.id) },
  { title: "Updated", order: (file) => -file.updated, cell: (file) => time(file.updated) },
  { title: "Used by", wide: true, cell: (file) => users(section, file) },
], none);

/**
 * @template {Resource} S
 * @param {S} section @param {(rows: import("/core/cluster.js").Objects[S][], none: string) => Content} list
 * @param {Content} [more]
 */
function listPage(section, list, more) {
  const rows = filtered(all(section), (object) => [object.name]);
  return html`<${Page} title=${capitalized(section)} actions=${filterField(`Filter ${section}`)}>
    <div class="card">${list(rows, unlessFiltered(`No ${section}.`))}</div>${more}<//>`;
}

export const NetworksPage = () => listPage("networks", networkTable);
export const VolumesPage = () => listPage("volumes", volumeTable, copiesCard(filtered(allCopies(), (copy) => [copy.name, copy.volume])));
export const SecretsPage = () => listPage("secrets", (rows, none) => fileTable("secrets", rows, none));
export const ConfigsPage = () => listPage("configs", (rows, none) => fileTable("configs", rows, none));

/** @param {Resource} section @param {Named} object @param {[string, Content][]} figures @param {Content} [more] */
function resourcePage(section, object, figures, more) {
  const explained = section === "networks" || section === "volumes";
  const overview = () => html`
    ${findingList(findingsOf(object.id))}
    ${facts([...figures, ["Stack", object.stack && link("stacks", object.stack, object.stack)], ["Used by", users(section, object)]])}
    ${more}
    <${Settings} section=${section} id=${object.id} />
    ${explained && html`<${Diagnosis} section=${section} id=${object.id} />`}`;
  return html`<${Page} title=${object.name} parent=${html`<a href="/${section}">${capitalized(section)}</a>`}
    badge=${explained && badge(tone(object.id))} tabs=${{ overview: ["Overview", overview], events: eventsTab(object.id) }} />`;
}

/** @param {{name: string}} props */
export function NetworkPage({ name }) {
  const network = find("networks", name);
  if (!network) return notFound(`The network ${name}`);
  return resourcePage("networks", network, [["Driver", [network.driver, tags(network.features)]], ["Subnets", network.subnets.join(", ")]]);
}

/** @param {{name: string}} props */
export function VolumePage({ name }) {
  const volume = find("volumes", name);
  if (!volume) return notFound(`The volume ${name}`);
  const node = link("nodes", volume.node, volume.hostname);
  return resourcePage("volumes", volume, [["State", capitalized(volume.state)], ["Node", node], ["Scope", volume.scope], ["Size", size(volume)], ["Standby", standby(volume)]],
    copiesCard(allCopies().filter((copy) => copy.volume === volume.name)));
}

/** @param {File} file @returns {[string, Content][]} */
const dates = (file) => [["Created", time(file.created)], ["Updated", time(file.updated)]];

/** @param {{name: string}} props */
export function SecretPage({ name }) {
  const secret = find("secrets", name);
  return secret ? resourcePage("secrets", secret, [["Data", "Never shown"], ...dates(secret)]) : notFound(`The secret ${name}`);
}

/** @param {{config: File}} props */
function ConfigContent({ config }) {
  const polled = usePolled(url`details/configs/${config.id}`, 60, config.updated);
  const { content, size, truncated } = polled.data ?? {};
  return html`<${Card} title="Content" aside=${html`<span class="soft">${size}${truncated && ", of which the start is shown"}</span>`}>
    ${polled.data ? html`<div class="body"><pre>${content}</pre></div>` : pending(polled)}<//>`;
}

/** @param {{name: string}} props */
export function ConfigPage({ name }) {
  const config = find("configs", name);
  return config ? resourcePage("configs", config, dates(config), html`<${ConfigContent} config=${config} />`) : notFound(`The config ${name}`);
}
