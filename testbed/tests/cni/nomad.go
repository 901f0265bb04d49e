// Makes the CNI calls of a Nomad allocation through go-cni, the library that Nomad, containerd and
// nerdctl use.
//
//	nomad setup|check|teardown ALLOCATION NETNS CONFLIST HOSTPORT:PORT
package main

import (
	"context"
	"fmt"
	"os"
	"path/filepath"

	"github.com/containerd/go-cni"
)

func main() {
	verb, alloc, netns, conflist, ports := os.Args[1], os.Args[2], os.Args[3], os.Args[4], os.Args[5]
	dirs := cni.WithPluginDir(filepath.SplitList(os.Getenv("CNI_PATH")))
	plugins, err := cni.New(dirs, cni.WithInterfacePrefix("eth"))
	check(err)
	if cni.IsCNINotInitialized(plugins.Status()) {
		check(plugins.Load(cni.WithConfListFile(conflist)))
	}
	var mapping cni.PortMapping
	_, err = fmt.Sscanf(ports, "%d:%d", &mapping.HostPort, &mapping.ContainerPort)
	check(err)
	mappings := []cni.PortMapping{}
	for _, protocol := range []string{"tcp", "udp"} {
		mapping.Protocol = protocol
		mappings = append(mappings, mapping)
	}
	opened := cni.WithCapabilityPortMap(mappings)
	labels := cni.WithLabels(map[string]string{
		"IgnoreUnknown":    "true",
		"NOMAD_ALLOC_ID":   alloc,
		"NOMAD_GROUP_NAME": "web",
		"NOMAD_JOB_ID":     "shop",
	})

	ctx := context.Background()
	switch verb {
	case "setup":
		result, err := plugins.Setup(ctx, alloc, netns, opened, labels)
		check(err)
		fmt.Println(result.Interfaces["eth0"].IPConfigs[0].IP)
	case "check":
		check(plugins.Check(ctx, alloc, netns, opened, labels))
	case "teardown":
		check(plugins.Remove(ctx, alloc, netns, opened))
	}
}

func check(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}
