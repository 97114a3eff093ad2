// Package containers starts test servers with testcontainers-go. It is separate from package mongotest, because
// that library is slow to link, and most test programs get their servers from withmongo.
package containers

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"time"

	"github.com/moby/moby/api/types/container"
	"github.com/moby/moby/api/types/network"
	"github.com/testcontainers/testcontainers-go"
	"github.com/testcontainers/testcontainers-go/log"
	"github.com/testcontainers/testcontainers-go/wait"

	"github.com/execstore/mongostore/internal/testenv/mongod"
)

func init() { log.SetDefault(log.NewNoopLogger()) } // package mongod already logs each server

// Source starts servers in Docker. Pass it to mongotest.UseDocker.
var Source = mongod.Source{Name: "docker", Open: openTestcontainer}

// openTestcontainer starts a server with testcontainers-go, if a Docker engine is reachable.
func openTestcontainer(ctx context.Context, topology mongod.Topology, opts mongod.OpenOptions) (*mongod.Server, error) {
	host, err := dockerHost(ctx)
	if err != nil {
		return nil, &mongod.UnavailableError{Reason: "no Docker engine is reachable"}
	}
	server, err := mongod.OpenContainer(ctx, newLauncher(host), topology, opts)
	if err != nil {
		return nil, err
	}
	server.From += ", started by testcontainers-go"
	return server, nil
}

// dockerEngineTimeout limits the wait for a Docker engine that accepts connections but does not respond.
const dockerEngineTimeout = 20 * time.Second

// dockerHost returns the host on which the engine publishes ports.
func dockerHost(ctx context.Context) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, dockerEngineTimeout)
	defer cancel()
	var host string
	done := make(chan error, 1)
	go func() { // the first request of testcontainers-go cannot be cancelled
		var err error
		host, err = queryDaemonHost(ctx)
		done <- err
	}()
	select {
	case err := <-done:
		return host, err
	case <-ctx.Done():
		return "", ctx.Err()
	}
}

func queryDaemonHost(ctx context.Context) (host string, err error) {
	defer func() {
		if r := recover(); r != nil { // testcontainers-go panics on some invalid Docker settings
			err = fmt.Errorf("%v", r)
		}
	}()
	provider, err := testcontainers.NewDockerProvider()
	if err != nil {
		return "", err
	}
	defer func() { _ = provider.Close() }()
	host, err = provider.DaemonHost(ctx)
	if host == "localhost" {
		host = "127.0.0.1"
	}
	return host, err
}

func newLauncher(host string) mongod.Launcher {
	return func(ctx context.Context, c mongod.Container) (string, func() error, error) {
		started, err := testcontainers.Run(ctx, c.Image,
			testcontainers.WithName(c.Name),
			testcontainers.WithCmd(c.Args...),
			testcontainers.WithExposedPorts(mongod.ContainerPort),
			testcontainers.WithWaitStrategy(wait.ForLog("Waiting for connections")),
			testcontainers.WithHostConfigModifier(func(config *container.HostConfig) {
				if c.Memory {
					config.Tmpfs = map[string]string{"/data/db": ""}
				}
				// The server has no authentication, so it is published only on the address that the tests use:
				// loopback, or the gateway if they run in a container.
				if ip, err := netip.ParseAddr(host); err == nil {
					config.PortBindings = network.PortMap{network.MustParsePort(mongod.ContainerPort): {{HostIP: ip}}}
				}
			}))
		remove := func() error { return testcontainers.TerminateContainer(started, testcontainers.StopTimeout(0)) }
		if err != nil {
			return "", remove, err
		}
		port, err := started.MappedPort(ctx, mongod.ContainerPort)
		return net.JoinHostPort(host, port.Port()), remove, err
	}
}
