package mongod

import (
	"context"
	"errors"
	"os/exec"
	"time"
)

// dockerCommandTimeout limits docker commands other than those that pull an image or start a container.
const dockerCommandTimeout = 10 * time.Second

func runDocker(ctx context.Context, args ...string) (string, error) {
	return runCommand(ctx, "docker", args...)
}

// checkDocker returns an error if the docker command is missing or cannot reach an engine.
func checkDocker(ctx context.Context) error {
	if _, err := exec.LookPath("docker"); err != nil {
		return errors.New("no docker on PATH")
	}
	ctx, cancel := context.WithTimeout(ctx, dockerCommandTimeout)
	defer cancel()
	_, err := runDocker(ctx, "version", "--format", "{{.Server.Version}}")
	return err
}

// openDocker starts a container with the docker command, so that users' tests need no library for it.
func openDocker(ctx context.Context, topology Topology, opts OpenOptions) (*Server, error) {
	if err := checkDocker(ctx); err != nil {
		return nil, &UnavailableError{Reason: err.Error()}
	}
	return OpenContainer(ctx, launchWithDockerCLI, topology, opts)
}

func launchWithDockerCLI(ctx context.Context, c Container) (addr string, remove func() error, err error) {
	remove = func() error {
		ctx, cancel := context.WithTimeout(context.Background(), dockerCommandTimeout)
		defer cancel()
		_, err := runDocker(ctx, "rm", "--force", "--volumes", c.Name)
		return err
	}
	// The steps are separate, because a docker run that outlived this process could create and start the container after the cleanup.
	if _, err = runDocker(ctx, "image", "inspect", c.Image); err != nil {
		_, err = runDocker(ctx, "pull", c.Image)
	}
	if err == nil {
		_, err = runDocker(ctx, append([]string{"create", "--name", c.Name, "--publish", "127.0.0.1::" + ContainerPort, c.Image}, c.Args...)...)
	}
	if err == nil {
		_, err = runDocker(ctx, "start", c.Name)
	}
	if err == nil {
		addr, err = runDocker(ctx, "port", c.Name, ContainerPort)
	}
	return addr, remove, err
}
