package mongod

import (
	"context"
	"errors"
	"os/exec"
	"time"
)

// askTimeout bounds a docker command that pulls and starts nothing.
const askTimeout = 10 * time.Second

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

// openDocker starts a container with the docker command, so that users' tests need no library for it.
func openDocker(ctx context.Context, topology Topology, opts OpenOptions) (*Server, error) {
	if err := dockerAnswers(ctx); err != nil {
		return nil, &UnavailableError{Reason: err.Error()}
	}
	return OpenContainer(ctx, dockerRun, topology, opts)
}

func dockerRun(ctx context.Context, c Container) (addr string, remove func() error, err error) {
	remove = func() error {
		ctx, cancel := context.WithTimeout(context.Background(), askTimeout)
		defer cancel()
		_, err := docker(ctx, "rm", "--force", "--volumes", c.Name)
		return err
	}
	_, err = docker(ctx, append([]string{"run", "--detach", "--name", c.Name, "--publish", "127.0.0.1::" + ContainerPort, c.Image}, c.Args...)...)
	if err == nil {
		addr, err = docker(ctx, "port", c.Name, ContainerPort)
	}
	return addr, remove, err
}
