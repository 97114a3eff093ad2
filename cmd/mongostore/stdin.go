package main

import (
	"context"
	"io"
	"slices"
	"strings"

	"github.com/execstore/mongostore/internal/base/textinput"
)

const (
	maxStdinIDs   = 1_000_000
	maxStdinBytes = 128 << 20
)

// argsWithStdinIDs returns the subcommand's arguments. If the subcommand takes any number of IDs, "-" is replaced by the IDs on standard
// input. All IDs are read before the subcommand runs, so that a bad line cannot stop it after it has changed some items.
func (a *app) argsWithStdinIDs(ctx context.Context) ([]string, error) {
	line := &a.line
	if line.cmd.maxArgs >= 0 || len(line.stdinIndex) == 0 {
		return line.args, nil
	}
	if len(line.stdinIndex) > 1 {
		return nil, usageErrorf("- may be given only once, because it reads all of standard input")
	}
	ids, err := a.readStdinIDs(ctx)
	if err != nil {
		return nil, err
	}
	i := line.stdinIndex[0]
	return slices.Concat(line.args[:i], ids, line.args[i+1:]), nil
}

// readStdinIDs returns the IDs on standard input, of which there is at least one.
func (a *app) readStdinIDs(ctx context.Context) ([]string, error) {
	if a.stdinIsTerminal {
		a.logf("reading one ID per line from standard input; end with Ctrl-D")
	}
	data, err := readAll(ctx, io.LimitReader(a.stdin, maxStdinBytes+1))
	if err != nil {
		return nil, err
	}
	ids, err := parseIDs(data)
	if err != nil {
		return nil, err
	}
	if len(ids) == 0 { // without IDs, a subcommand such as requeue would act on everything that its flags select
		return nil, &exitError{exitNotFound, "standard input has no IDs, so nothing was changed", ""}
	}
	return ids, nil
}

// readAll reads r to its end, unless ctx ends first. It reads in a goroutine, because Ctrl-C only cancels ctx and does not interrupt a
// blocked read.
func readAll(ctx context.Context, r io.Reader) ([]byte, error) {
	var data []byte
	done := make(chan error, 1)
	go func() {
		var err error
		data, err = io.ReadAll(r)
		done <- err
	}()
	select {
	case <-ctx.Done():
		return nil, ctx.Err()
	case err := <-done:
		if err != nil {
			return nil, usageErrorf("cannot read standard input: %s", err)
		}
		return data, ctx.Err() // Ctrl-C also ends the program that writes to the pipe, so data may be incomplete
	}
}

// parseIDs returns the ID on each line that is not blank.
func parseIDs(data []byte) (ids []string, err error) {
	if len(data) > maxStdinBytes {
		return nil, usageErrorf("standard input must have at most %d MiB; split it", maxStdinBytes>>20)
	}
	text, err := decodeStdin(data)
	if err != nil {
		return nil, err
	}
	number := 0
	for line := range strings.Lines(text) {
		number++
		if trimBlank(line) == "" {
			continue
		}
		id, err := parseIDLine(strings.TrimSuffix(strings.TrimSuffix(line, "\n"), "\r"))
		switch {
		case err != nil:
			return nil, usageErrorf("line %d of standard input %s", number, err)
		case len(ids) == maxStdinIDs:
			return nil, usageErrorf("standard input must have at most %d IDs; split it", maxStdinIDs)
		}
		ids = append(ids, id)
	}
	return ids, nil
}

func decodeStdin(data []byte) (string, error) {
	text, err := textinput.Decode(data)
	if err != nil {
		return "", usageErrorf("cannot read standard input at %s; save it as UTF-8, or as UTF-16 with a byte order mark", err)
	}
	return text, nil
}
