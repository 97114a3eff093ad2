// Fetchmongod prints the path of the cached mongod for tests and demos. If there is none, it installs one
// from conda-forge or from MongoDB's download site.
//
//	go run ./scripts/fetchmongod
package main

import (
	"context"
	"fmt"
	"os"
	"os/signal"

	"github.com/execstore/mongostore/internal/testenv/mongod"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()
	_ = os.Unsetenv(mongod.EnvServer) // the variable must not restrict the sources listed below
	path, err := mongod.Sources{mongod.FromConda, mongod.FromDownload}.Binary(ctx)
	if err != nil {
		fmt.Fprintln(os.Stderr, "fetchmongod:", err)
		os.Exit(1)
	}
	fmt.Println(path)
}
