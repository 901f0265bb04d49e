//! The habits of Docker, Compose, Swarm, Podman, kubectl, Weave Net, Tailscale, uncloud and Kamal.
//!
//! In each table, the first match applies, so a longer pattern comes before its prefix.

pub(crate) struct Habit {
    /// The first words of the command line, after `weft`. `|` separates the choices for one word,
    /// and `*` is any word that is not an option.
    pub(crate) patterns: &'static [&'static str],
    pub(crate) tip: &'static str,
}

/// Commands that weft does not have.
pub(crate) const COMMANDS: &[Habit] = &[
    // Deploying
    Habit {
        patterns: &[
            "deploy|redeploy",
            "compose up|create|start",
            "stack deploy|up",
            "docker compose up",
            "kube play",
            "play kube",
        ],
        tip: "to start or update a Compose project on its hosts, run `weft compose deploy` in its \
              directory",
    },
    Habit {
        patterns: &["build|push", "compose build|push", "image push"],
        tip: "`weft compose deploy` builds a project's images and sends them to its hosts, without a \
              registry",
    },
    Habit {
        patterns: &["pull", "compose pull"],
        tip: "to update a project to the latest images, run `weft compose deploy --pull`",
    },
    Habit {
        patterns: &["rollback", "rollout undo|history", "compose|service rollback"],
        tip: "weft has no rollback for applications; restore the project's earlier files, and run \
              `weft compose deploy`",
    },
    Habit {
        patterns: &["scale|autoscale", "compose|service scale"],
        tip: "choose a service's hosts with `weft compose deploy --place SERVICE=HOSTS`, and its \
              replicas on each host with deploy.replicas in the Compose file",
    },
    Habit {
        patterns: &["compose|stack config", "compose convert"],
        tip: "`docker compose config` prints a project's configuration, and `weft compose check` \
              reviews it",
    },
    Habit {
        patterns: &["secret|secrets|env"],
        tip: "weft stores no secrets; use an env file or `secrets:` in the Compose project",
    },
    Habit {
        patterns: &["config|configs"],
        tip: "the agent's settings are in /etc/weft/weft.toml, and `weft export` prints the \
              cluster's networks, services and policies; an application's settings belong in its \
              Compose project",
    },
    // Operating containers
    Habit {
        patterns: &["logs|log", "service|stack|app|accessory logs"],
        tip: "use `weft compose logs SERVICE` for a project on all its hosts, `docker logs \
              CONTAINER` on a container's own host, or `journalctl -u weft` for the agent",
    },
    Habit {
        patterns: &["exec", "service|app|accessory exec"],
        tip: "use `weft compose exec SERVICE COMMAND` for a project on any host, or `docker exec` on \
              a container's own host",
    },
    Habit {
        patterns: &["restart", "rollout|service restart"],
        tip: "use `weft compose restart SERVICE` for a project, `docker restart CONTAINER` for one \
              container, or `systemctl restart weft` for the agent",
    },
    Habit {
        patterns: &["stop|kill", "service|app stop"],
        tip: "use `weft drain CONTAINER --stop` or `docker stop CONTAINER` for one container, `weft \
              compose down` for a project, or `systemctl stop weft` for the agent",
    },
    Habit {
        patterns: &["start", "service|app start"],
        tip: "use `docker start CONTAINER` for one container, `weft compose deploy` for a project, \
              or `weft up` for the agent",
    },
    Habit {
        patterns: &["down"],
        tip: "use `weft compose down` for a project, or `systemctl stop weft` for the agent",
    },
    Habit {
        patterns: &[
            "compose stop|kill|rm",
            "stack rm|remove|down",
            "app remove",
            "docker compose down",
        ],
        tip: "`weft compose down` stops and removes a project's containers on all its hosts, and \
              keeps their data",
    },
    Habit {
        patterns: &["rm|remove|delete"],
        tip: "use `docker rm CONTAINER` for one container, `weft compose down` for a project, `weft \
              network rm NETWORK` for a network, or `weft node rm NODE` for a host",
    },
    Habit {
        patterns: &["stack ps|services", "rollout status", "app details|containers", "details"],
        tip: "`weft compose ps` lists a project's containers on all its hosts",
    },
    Habit {
        patterns: &[
            "compose run|cp|attach|top|stats|images|pause|unpause|port|events|wait|watch|volumes",
        ],
        tip: "weft does not have this command; use `docker compose` on the host that has the \
              service, which `weft compose ps` shows",
    },
    Habit {
        patterns: &["compose|stack ls|list"],
        tip: "weft does not list projects; `weft ps` lists the containers of all hosts",
    },
    Habit {
        patterns: &["stack|app|accessory|rollout|kube", "docker compose"],
        tip: "weft runs applications as Compose projects; see `weft compose --help`",
    },
    Habit {
        patterns: &["service ps|tasks"],
        tip: "`weft service inspect SERVICE` lists a service's containers on all hosts",
    },
    Habit {
        patterns: &["service run|deploy"],
        tip: "a weft service balances existing containers; start them with `weft compose deploy` or \
              `docker run`",
    },
    // Listing and inspecting
    Habit {
        patterns: &[
            "get node|nodes|no",
            "machine|machines|server ls|list",
            "peers|hosts|members",
            "node status",
        ],
        tip: "`weft node ls` lists the hosts",
    },
    Habit {
        patterns: &["get service|services|svc|endpoints", "services|svc"],
        tip: "`weft service ls` lists the services",
    },
    Habit {
        patterns: &["get networkpolicy|networkpolicies|netpol", "policies|acl"],
        tip: "`weft policy ls` lists the policies",
    },
    Habit {
        patterns: &["networks", "docker network ls"],
        tip: "`weft network ls` lists the networks",
    },
    Habit {
        patterns: &["ls|list|get|containers|pods|ip", "container|pod ls|list|ps", "docker ps"],
        tip: "`weft ps` lists the containers of all hosts with their addresses, and `weft service \
              ls` lists the services",
    },
    Habit { patterns: &["node ps"], tip: "use `weft ps --node NODE`" },
    Habit {
        patterns: &[
            "describe|show|whois",
            "container|machine inspect",
            "node inspect|describe|show",
        ],
        tip: "`weft inspect NAME` shows a container, network, service or node",
    },
    Habit {
        patterns: &["stats"],
        tip: "`weft top` shows the cluster's traffic, and `docker stats` shows the CPU and memory \
              use of this host's containers",
    },
    Habit {
        patterns: &["info|health|cluster-info", "system info"],
        tip: "`weft status` shows the state of this host and of the cluster",
    },
    Habit {
        patterns: &["doctor|diagnose|netcheck|debug"],
        tip: "`weft status` reports problems, and `weft check` tests this host's setup",
    },
    Habit {
        patterns: &["report|bugreport"],
        tip: "`weft bundle` collects the information for a bug report",
    },
    Habit {
        patterns: &["dns-lookup|lookup|nslookup|dig", "dns query"],
        tip: "`weft why NAME` explains how a name resolves",
    },
    Habit {
        patterns: &["dns-add|dns-remove|dns"],
        tip: "weft's DNS serves the names of containers and services; add a name with `docker run \
              --network-alias NAME`, and test it with `weft why NAME`",
    },
    // Managing hosts
    Habit {
        patterns: &[
            "launch|launch-router|setup|bootstrap",
            "swarm|machine|cluster init",
            "cluster create",
            "server bootstrap",
        ],
        tip: "run `weft up` on the first host, and add the others with `weft node add HOST`",
    },
    Habit { patterns: &["swarm join-token"], tip: "`weft token create` creates a join token" },
    Habit {
        patterns: &["login"],
        tip: "to join a cluster, run `weft up --token-file FILE` with a token from `weft token \
              create`; for a registry, use `docker login`",
    },
    Habit {
        patterns: &["swarm|node|cluster join", "machine|server add"],
        tip: "run `weft node add HOST` on an issuer, such as the cluster's first host",
    },
    Habit {
        patterns: &["leave|logout|reset", "swarm|node|cluster leave"],
        tip: "run `weft node rm NODE` on another host that is an issuer, and then `weft uninstall \
              --purge` on this host",
    },
    Habit {
        patterns: &["rmpeer|forget", "machine rm|remove"],
        tip: "`weft node rm NODE` removes a host from the cluster permanently",
    },
    Habit { patterns: &["machine rename"], tip: "use `weft node rename NODE NAME`" },
    Habit {
        patterns: &["swarm ca"],
        tip: "`weft authority ls` lists the cluster's CAs, and `weft authority replace` rotates the \
              CA",
    },
    Habit {
        patterns: &["node promote|demote"],
        tip: "weft has no managers; `weft issuer add NODE` lets a host add and remove nodes, and \
              `weft issuer rm NODE` revokes that",
    },
    Habit {
        patterns: &["cordon|uncordon", "node drain|cordon|uncordon"],
        tip: "`weft drain NODE` stops new connections to a host's containers, and `weft drain NODE \
              --undo` reverses that; neither moves a container",
    },
    Habit {
        patterns: &["node update"],
        tip: "use `weft drain NODE` to take a host out of service, `weft node rename NODE NAME` to \
              rename it, or `weft node upgrade` to upgrade weft",
    },
    Habit {
        patterns: &["upgrade|update"],
        tip: "use `weft node upgrade FILE` to upgrade weft on all hosts, or `weft compose deploy` to \
              update a project",
    },
    Habit {
        patterns: &["connect"],
        tip: "use `weft node add HOST` for a new host, `weft node connect ADDRESS` for a member at a \
              new address, or `docker network connect NETWORK CONTAINER` for a container",
    },
    Habit {
        patterns: &["swarm|machine|machines|server|cluster"],
        tip: "weft calls its hosts nodes; see `weft node --help`",
    },
    Habit {
        patterns: &["context|ctx"],
        tip: "weft has no remote contexts; run it on one of the cluster's hosts, for example through \
              SSH",
    },
    Habit {
        patterns: &["ssh"],
        tip: "weft does not open shells on hosts; use `ssh` with an address from `weft node ls`",
    },
    // Networking
    Habit {
        patterns: &["network connect", "docker network connect"],
        tip: "use `docker network connect NETWORK CONTAINER`, or `weft attach PID --network NETWORK \
              --name NAME` outside Docker",
    },
    Habit {
        patterns: &["disconnect", "network disconnect", "docker network disconnect"],
        tip: "use `docker network disconnect NETWORK CONTAINER`, or `weft detach NAME` outside \
              Docker",
    },
    Habit {
        patterns: &["prune", "network|system prune"],
        tip: "weft does not prune; find the networks without endpoints with `weft network ls`, and \
              remove one with `weft network rm NETWORK`",
    },
    Habit { patterns: &["docker network rm"], tip: "use `weft network rm NETWORK`" },
    Habit {
        patterns: &["network exists", "docker network inspect"],
        tip: "use `weft network inspect NETWORK`",
    },
    Habit {
        patterns: &["create"],
        tip: "use `weft network create NAME --docker` for a network, or `weft compose deploy` for a \
              project's containers",
    },
    Habit {
        patterns: &["serve|funnel|port-forward", "service publish|expose"],
        tip: "`weft publish SERVICE 8080:80` publishes a service's port on every host",
    },
    Habit {
        patterns: &["proxy|caddy|ingress|cert"],
        tip: "weft has no HTTP proxy and obtains no TLS certificates; run a proxy such as Caddy or \
              Traefik as a service, and publish it with `weft publish SERVICE 443`",
    },
    // Left to the container engine
    Habit {
        patterns: &["volume|volumes"],
        tip: "use `docker volume` on each host; `weft compose deploy --place SERVICE=HOSTS` moves a \
              service with its volumes",
    },
    Habit {
        patterns: &[
            "container|pod|image|images|rmi|tag|save|load|cp|pause|unpause|system|registry",
            "docker run|exec|logs|stop|start|rm|build|pull|images",
        ],
        tip: "weft leaves this to the container engine; use `docker` or `podman` itself",
    },
];

/// Commands of weft, each followed by an argument that it does not accept.
pub(crate) const ARGUMENTS: &[Habit] = &[
    Habit {
        patterns: &["compose -f|--file|-p|--project-name|--env-file"],
        tip: "put the options after the subcommand, as in `weft compose deploy -f FILE`",
    },
    Habit {
        patterns: &["compose deploy -d|--detach|--wait|--build"],
        tip: "leave this option out: `weft compose deploy` builds the images whose sources have \
              changed, starts the containers in the background, and waits until they work",
    },
    Habit {
        patterns: &["compose deploy --scale"],
        tip: "choose a service's hosts with `weft compose deploy --place SERVICE=HOSTS`, and its \
              replicas on each host with deploy.replicas in the Compose file",
    },
    Habit {
        patterns: &["compose deploy --force-recreate|--recreate"],
        tip: "`weft compose deploy` replaces only the containers that have changed; to restart the \
              others, run `weft compose restart`",
    },
    Habit {
        patterns: &["compose deploy -y|--yes"],
        tip: "`weft compose deploy --force` does not ask for confirmation",
    },
    Habit {
        patterns: &["compose deploy -c|--compose-file"],
        tip: "use `weft compose deploy -f FILE`",
    },
    Habit {
        patterns: &["compose logs --until|-t|--timestamps"],
        tip: "put Compose's options after `--`, as in `weft compose logs SERVICE -- --timestamps`",
    },
    Habit {
        patterns: &["compose ps -a|--all"],
        tip: "`weft compose ps` always includes the stopped containers",
    },
    Habit {
        patterns: &["up -d|--detach|--build|-f|--file"],
        tip: "`weft up` sets up this host; to start a Compose project, run `weft compose deploy`",
    },
    Habit {
        patterns: &["up --authkey|--auth-key|--token|--login-server"],
        tip: "to join a cluster, run `weft up --token-file FILE` with a token from `weft token \
              create`",
    },
    Habit { patterns: &["up --hostname"], tip: "use `weft up --name NODE`" },
    Habit {
        patterns: &["run -i|-t|-e|-v|--rm|--env|--volume|--restart|--image", "run *"],
        tip: "`weft run` starts one of this host's programs, given after `--`; for an image, use \
              `docker run --network NETWORK IMAGE`",
    },
    Habit {
        patterns: &["ps -a|--all"],
        tip: "`weft ps` lists the attached containers of all hosts; for stopped ones, use `weft \
              compose ps` or `docker ps -a`",
    },
    Habit {
        patterns: &["ps -f|--filter"],
        tip: "use `weft ps --network NETWORK` or `weft ps --node NODE`",
    },
    Habit {
        patterns: &["inspect -f", "network inspect -f"],
        tip: "weft has no templates; filter the JSON output with a tool such as jq",
    },
    Habit {
        patterns: &["status peers|connections|targets"],
        tip: "`weft node ls` lists the hosts and the connections to them",
    },
    Habit {
        patterns: &["status dns|ipam"],
        tip: "`weft ps` lists the containers' names and addresses",
    },
    Habit {
        patterns: &["network create --attachable|--scope"],
        tip: "every overlay network spans all hosts and is attachable; for Docker's containers, use \
              `weft network create NAME --docker`",
    },
    Habit {
        patterns: &[
            "service create --name|--replicas|--image|--mode|--constraint|--mount|--env|-e",
            "service update --replicas|--image",
        ],
        tip: "a weft service balances existing containers; start or update them with `weft compose \
              deploy` or `docker run`",
    },
];

/// Options that get the same tip from every command that does not accept them.
pub(crate) const OPTIONS: &[Habit] = &[
    Habit { patterns: &["--json|-o|--output"], tip: "for JSON output, use `--format json`" },
    Habit {
        patterns: &["-H|--context|--connect"],
        tip: "weft has no remote contexts; run it on one of the cluster's hosts, for example through \
              SSH",
    },
];

/// Commands that need more arguments than their counterparts in other tools.
pub(crate) const INCOMPLETE: &[Habit] = &[
    Habit {
        patterns: &["policy rm"],
        tip: "name the network and then the policy, as in `weft policy rm NETWORK POLICY`; `weft \
              policy ls` lists both",
    },
    Habit {
        patterns: &["attach"],
        tip: "`weft attach PID --network NETWORK --name NAME` connects a process; for a Docker \
              container, use `docker network connect NETWORK CONTAINER`",
    },
];
