package mongod

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"time"
)

const (
	defaultImage = "mongo:8.0"
	// ContainerPort is the port of mongod inside its container.
	ContainerPort = "27017/tcp"
	// pullTimeout limits the time to pull the image and start the container.
	pullTimeout = 15 * time.Minute
)

// Container describes a Docker container that runs one mongod.
type Container struct {
	Name, Image string
	Args        []string // mongod arguments
	Memory      bool     // keep the data in a tmpfs
}

// Launcher starts a container. It returns the address of ContainerPort and, even with an error,
// a function that removes the container.
type Launcher func(ctx context.Context, c Container) (addr string, remove func() error, err error)

// OpenContainer starts a server with launch and waits until it accepts writes. Every error is an
// *UnavailableError.
func OpenContainer(ctx context.Context, launch Launcher, topology Topology, opts OpenOptions) (*Server, error) {
	if topology == ShardedServer {
		return nil, &UnavailableError{Reason: "a sharded cluster is not started in Docker"}
	}
	c := Container{
		Name:   fmt.Sprintf("mongostore-mongod-%d-%016x", os.Getpid(), rand.Uint64()),
		Image:  cmp.Or(os.Getenv(EnvImage), defaultImage),
		Args:   append([]string{"--bind_ip_all", "--quiet"}, TestArgs(opts.CacheGB)...),
		Memory: opts.Memory && tmpfsDir() != "",
	}
	if topology == ReplicaSetOfOne {
		c.Args = append(c.Args, "--replSet", SetName)
	}
	logf("%s: starting %s in Docker", topology, c.Image)
	server, err := runContainer(ctx, launch, c, topology)
	if err != nil {
		return nil, &UnavailableError{Reason: fmt.Sprintf("cannot run %s in Docker (%v)", c.Image, err), Warn: true}
	}
	return server, nil
}

func runContainer(ctx context.Context, launch Launcher, c Container, topology Topology) (*Server, error) {
	ctx, cancel := context.WithTimeout(ctx, pullTimeout)
	defer cancel()
	release, err := RunOnExit("docker", "rm", "--force", "--volumes", c.Name)
	if errors.Is(err, exec.ErrNotFound) {
		release = func() {} // testcontainers-go needs no docker command, and has its own reaper
	} else if err != nil {
		return nil, err
	}
	addr, remove, err := launch(ctx, c)
	// Connect directly, because the replica set member's host name is not valid outside the container.
	server := &Server{URI: "mongodb://" + addr + "/?directConnection=true&" + heartbeatOption, From: c.Image + " in Docker", Stop: func() {
		if remove() == nil { // otherwise the removal is retried when this process ends
			release()
		}
	}}
	if err == nil {
		err = waitContainer(ctx, server.URI, topology)
	}
	if err != nil {
		server.Stop()
		return nil, err
	}
	return server, nil
}

func waitContainer(ctx context.Context, uri string, topology Topology) error {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	if err := waitHello(ctx, uri, "server did not respond to hello", func(Hello) bool { return true }); err != nil {
		return err
	}
	if topology == ReplicaSetOfOne {
		if err := InitiateAt(ctx, uri, "127.0.0.1:27017"); err != nil {
			return err
		}
	}
	return WaitWritable(ctx, uri)
}
