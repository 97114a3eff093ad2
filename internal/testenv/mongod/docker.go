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
	// pullTimeout bounds the pull of the image and the start of a container.
	pullTimeout = 5 * time.Minute
	// askTimeout bounds one command that does neither.
	askTimeout = 10 * time.Second
)

func docker(ctx context.Context, args ...string) (string, error) {
	return output(ctx, "docker", args...)
}

// dockerAnswers says why there is no engine to talk to; nil: there is one.
func dockerAnswers(ctx context.Context) error {
	if _, err := exec.LookPath("docker"); err != nil {
		return errors.New("no docker on PATH")
	}
	ctx, cancel := context.WithTimeout(ctx, askTimeout)
	defer cancel()
	_, err := docker(ctx, "version", "--format", "{{.Server.Version}}")
	return err
}

// openDocker runs the image in a container, if a Docker engine answers and the
// image is to be had.
func openDocker(ctx context.Context, topology Topology, opts OpenOptions) (*Server, error) {
	if err := dockerAnswers(ctx); err != nil {
		return nil, &notHere{reason: err.Error()}
	}
	image := cmp.Or(os.Getenv(EnvImage), defaultImage)
	say("%s: starting %s in Docker", topology, image)
	server, err := runContainer(ctx, image, topology, opts)
	if err != nil {
		return nil, &notHere{reason: fmt.Sprintf("%s cannot be run in Docker (%v)", image, err), loud: true}
	}
	return server, nil
}

func runContainer(ctx context.Context, image string, topology Topology, opts OpenOptions) (*Server, error) {
	ctx, cancel := context.WithTimeout(ctx, pullTimeout)
	defer cancel()
	name := fmt.Sprintf("mongostore-mongod-%d-%016x", os.Getpid(), rand.Uint64())
	remove := []string{"rm", "--force", "--volumes", name}
	release, err := OnDeath(append([]string{"docker"}, remove...)...)
	if err != nil {
		return nil, err
	}
	server := &Server{From: image + " in Docker", Stop: func() {
		ctx, cancel := context.WithTimeout(context.Background(), askTimeout)
		defer cancel()
		if _, err := docker(ctx, remove...); err == nil { // else it is tried again at the end of this process
			release()
		}
	}}
	if _, err = docker(ctx, containerArgs(name, image, topology, opts)...); err == nil {
		server.URI, err = waitContainer(ctx, name, topology)
	}
	if err != nil {
		server.Stop()
		return nil, err
	}
	return server, nil
}

func containerArgs(name, image string, topology Topology, opts OpenOptions) []string {
	args := append([]string{"run", "--detach", "--name", name, "--publish", "127.0.0.1::27017", image, "--bind_ip_all"}, TestArgs(opts.CacheGB)...)
	if topology == ReplicaSetOfOne {
		args = append(args, "--replSet", SetName)
	}
	return args
}

// waitContainer returns the URI of a container that takes writes. It is a direct connection: the name by
// which a member knows itself means nothing outside the container.
func waitContainer(ctx context.Context, name string, topology Topology) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	addr, err := docker(ctx, "port", name, "27017/tcp")
	if err != nil {
		return "", err
	}
	uri := "mongodb://" + addr + "/?directConnection=true"
	if err := waitHello(ctx, uri, "it does not answer", func(Hello) bool { return true }); err != nil {
		return "", err
	}
	if topology == ReplicaSetOfOne {
		if err := InitiateAt(ctx, uri, "127.0.0.1:27017"); err != nil {
			return "", err
		}
	}
	return uri, WaitWritable(ctx, uri)
}
