package mongod

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"time"
)

const (
	defaultImage = "mongo:8.0"
	// ContainerPort is the port of mongod inside its container.
	ContainerPort = "27017/tcp"
	// pullTimeout bounds the pull of the image and the start of a container.
	pullTimeout = 15 * time.Minute
)

// Container describes the container of one server.
type Container struct {
	Name, Image string
	Args        []string // for mongod
	Memory      bool     // the data should be kept in memory
}

// Launcher starts a container. It returns the address of ContainerPort and, even with an error,
// a function that removes the container.
type Launcher func(ctx context.Context, c Container) (addr string, remove func() error, err error)

// OpenContainer starts a server with launch and waits until it accepts writes. Every error is an
// *UnavailableError.
func OpenContainer(ctx context.Context, launch Launcher, topology Topology, opts OpenOptions) (*Server, error) {
	c := Container{
		Name:   fmt.Sprintf("mongostore-mongod-%d-%016x", os.Getpid(), rand.Uint64()),
		Image:  cmp.Or(os.Getenv(EnvImage), defaultImage),
		Args:   append([]string{"--bind_ip_all", "--quiet"}, TestArgs(opts.CacheGB)...),
		Memory: opts.Memory && memoryFolder() != "",
	}
	if topology == ReplicaSetOfOne {
		c.Args = append(c.Args, "--replSet", SetName)
	}
	say("%s: starting %s in Docker", topology, c.Image)
	server, err := runContainer(ctx, launch, c, topology)
	if err != nil {
		return nil, &UnavailableError{Reason: fmt.Sprintf("%s cannot be run in Docker (%v)", c.Image, err), Warn: true}
	}
	return server, nil
}

func runContainer(ctx context.Context, launch Launcher, c Container, topology Topology) (*Server, error) {
	ctx, cancel := context.WithTimeout(ctx, pullTimeout)
	defer cancel()
	release, err := OnDeath("docker", "rm", "--force", "--volumes", c.Name)
	if err != nil {
		return nil, err
	}
	addr, remove, err := launch(ctx, c)
	// A direct connection: the member's own host name means nothing outside the container.
	server := &Server{URI: "mongodb://" + addr + "/?directConnection=true&" + heartbeat, From: c.Image + " in Docker", Stop: func() {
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
	if err := waitHello(ctx, uri, "it does not answer", func(Hello) bool { return true }); err != nil {
		return err
	}
	if topology == ReplicaSetOfOne {
		if err := InitiateAt(ctx, uri, "127.0.0.1:27017"); err != nil {
			return err
		}
	}
	return WaitWritable(ctx, uri)
}
