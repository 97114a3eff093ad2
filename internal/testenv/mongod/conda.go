package mongod

import (
	"context"
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
)

// condaInstallers are the commands that can install from conda-forge. They accept the same arguments.
var condaInstallers = []string{"micromamba", "mamba", "conda"}

// installFromConda installs MongoDB from conda-forge, with the libraries that it needs.
func installFromConda(ctx context.Context, dir string) error {
	installer, err := findInstaller()
	if err != nil {
		return err
	}
	logf("installing MongoDB %s from conda-forge with %s (about 100 MB)", mongoVersion(), filepath.Base(installer))
	_, err = runCommand(ctx, installer, "create", "--yes", "--prefix", dir, "--override-channels", "--channel", "conda-forge", "mongodb="+mongoVersion())
	return err
}

func findInstaller() (string, error) {
	for _, name := range condaInstallers {
		if path, err := exec.LookPath(name); err == nil {
			return path, nil
		}
	}
	return "", fmt.Errorf("no %s on PATH", strings.Join(condaInstallers, " or "))
}
