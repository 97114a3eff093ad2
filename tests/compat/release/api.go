package release

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
)

// ignorePrivate keeps apidiff from type-checking the packages that are not API, unless a public one imports them.
const ignorePrivate = "\nignore (\n./cmd\n./docs\n./examples\n./internal\n./scripts\n./tests\n)\n"

// ExportAPI makes the program apidiff write the API of the module in dir to file, which must be an absolute path. It also
// writes file.mod and file.overlay, and leaves dir unchanged.
func ExportAPI(ctx context.Context, apidiff, dir, module, file string) error {
	if err := writeOverlay(dir, file+".mod", file+".overlay"); err != nil {
		return err
	}
	cmd := exec.CommandContext(ctx, apidiff, "-m", "-w", file, module)
	cmd.Dir = dir
	cmd.Env = append(cmd.Environ(), "GOWORK=off", fmt.Sprintf("GOFLAGS=%s '-overlay=%s.overlay'", os.Getenv("GOFLAGS"), file))
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("export the API of %s: %w\n%s", module, err, out)
	}
	return nil
}

// writeOverlay writes a go.mod with ignorePrivate to modFile, and an overlay that substitutes it for the one in dir.
func writeOverlay(dir, modFile, overlayFile string) error {
	original, err := filepath.Abs(filepath.Join(dir, "go.mod"))
	if err != nil {
		return err
	}
	mod, readErr := os.ReadFile(original)
	overlay, encodeErr := json.Marshal(map[string]any{"Replace": map[string]string{original: modFile}})
	if err := errors.Join(readErr, encodeErr); err != nil {
		return err
	}
	return errors.Join(os.WriteFile(modFile, append(mod, ignorePrivate...), 0o644), os.WriteFile(overlayFile, overlay, 0o644))
}
