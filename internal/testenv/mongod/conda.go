package mongod

import (
	"context"
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
)

// installers install packages from conda-forge, and take the same arguments.
var installers = []string{"micromamba", "mamba", "conda"}

// installFromConda installs MongoDB from conda-forge, with the libraries that it needs.
func installFromConda(ctx context.Context, folder string) error {
	installer, err := findInstaller()
	if err != nil {
		return err
	}
	say("installing MongoDB %s from conda-forge by %s (about 100 MB)", version(), filepath.Base(installer))
	_, err = output(ctx, installer, "create", "--yes", "--prefix", folder, "--override-channels", "--channel", "conda-forge", "mongodb="+version())
	return err
}

func findInstaller() (string, error) {
	for _, name := range installers {
		if path, err := exec.LookPath(name); err == nil {
			return path, nil
		}
	}
	return "", fmt.Errorf("no %s on PATH", strings.Join(installers, " or "))
}
